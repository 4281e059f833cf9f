//! What an operator should know first: whether the cluster is well, and if not, why and what to do.
//!
//! The `kind` of the metric `darner_manager_problem` is `no_node`, `node_down`, `no_scheduler`,
//! `process_degraded`, `registry_fails`, `registry_limits`, `unknown_imports` or `database_fails`.

use std::collections::{BTreeSet, HashSet};

use darner_api::finding::{Finding, Level};
use darner_api::members::NodePresence;
use darner_api::pulls::views::count_text;
use darner_proto::id::{Role, has_temporary_volume};
use darner_proto::invalid::Invalid;
use darner_proto_reports::imports::some_names;
use darner_proto_reports::shortcoming::{UNPACK_CPU, is_note};
use darner_service::clock::now_ms;

use super::Api;
use super::concealed::HIDDEN;
use crate::figures::{CounterBoard, REPORT_LAG_MS};
use crate::images::Visibility;
use crate::jobs::MAX_RUNNING;
use crate::membership::roster::RESTART_MS;
use crate::membership::{MemberKey, MembershipState};
use crate::pending_mirrors::PendingMirror;
use crate::sort;

pub mod metrics;

/// The list of nodes, with those first that are down or away.
pub const ABSENT_NODES_PAGE: &str = "/nodes?order=state";
/// Maximum number of problems that members report.
const MAX_SHORTCOMINGS: usize = 20;
/// How many members with the same problem are named.
const MAX_NAMED: usize = 5;
/// The parts of a node that are degraded in an outage.
const OUTAGE_PARTS: [&str; 3] = [SERVES_HELD_IMAGES, "upstreams", "assume_down"];
const SERVES_HELD_IMAGES: &str = "registry";
const IN_OUTAGE: &str = "run `darner images --outage` to see what fails. To open private images, list them as open_in_outage in the \
    ConfigMap darner-outage, or on hosts in /etc/darner-outage";

#[derive(Debug, Clone, Default)]
pub(crate) struct NodeCount {
    /// Nodes that are members now.
    pub up: usize,
    /// The seeds among all nodes.
    pub seeds: usize,
    /// Those of them that report to other managers.
    pub elsewhere: usize,
    away: Vec<MemberKey>,
    down: Vec<MemberKey>,
}

/// What the membership says about the cluster's health.
#[derive(Debug)]
struct HealthFacts {
    nodes: NodeCount,
    seeds: usize,
    has_temporary_seeds: bool,
    schedulers: usize,
    /// Clusters with nodes but without a scheduler of their own.
    unscheduled: Vec<String>,
    /// Stored rules that have no effect, each with the name of its cluster.
    ineffective_rules: Vec<(String, Invalid)>,
}

impl HealthFacts {
    fn new(membership: &MembershipState, visibility: Visibility) -> Self {
        let mut ineffective_rules = membership.clusters().ineffective_rules().to_vec();
        if visibility == Visibility::Public {
            let blocks = ineffective_rules.iter_mut().map(|(_, rule)| rule);
            for block in blocks.filter(|rule| rule.what == "blocked") {
                *block = Invalid::new(block.what, HIDDEN);
            }
        }
        Self {
            nodes: NodeCount::new(membership),
            seeds: membership.count(Role::Seed),
            has_temporary_seeds: membership
                .nodes()
                .any(|(it, _)| it.host.role == Role::Seed && has_temporary_volume(&it.host.labels)),
            schedulers: membership.count(Role::Scheduler),
            unscheduled: unscheduled(membership),
            ineffective_rules,
        }
    }
}

impl NodeCount {
    pub(crate) fn new(membership: &MembershipState) -> Self {
        let mut count = Self {
            elsewhere: membership.nodes_elsewhere().len(),
            ..Self::default()
        };
        for (record, presence) in membership.nodes() {
            count.seeds += usize::from(record.host.role == Role::Seed);
            match presence {
                NodePresence::Up => count.up += 1,
                NodePresence::Away => count.away.push(MemberKey::of(&record.host)),
                NodePresence::Down => count.down.push(MemberKey::of(&record.host)),
            }
        }
        count
    }

    pub(crate) fn all(&self) -> usize {
        self.up + self.away.len() + self.down.len()
    }
}

/// Everything that an operator should know, the worst first. `has_read_failed` says that the caller
/// has just failed to read the database.
pub(crate) fn problems(api: &Api, visibility: Visibility, has_read_failed: bool) -> Vec<Finding> {
    let facts = api
        .members
        .with_state(|it| HealthFacts::new(it, visibility));
    let pending = api.mirror_pods.as_ref().map(|it| it.pending(now_ms()));
    let mut problems = member_problems(&facts, pending.as_deref(), has_gossip(api, &facts));
    if has_read_failed || api.database.is_failing() {
        let what = "the manager's database fails or does not answer, so figures are missing and changes fail; pulls go on";
        let next = "see the manager's log, and check the database's disk or server";
        problems.push(Finding::warning("database_fails", "", what).fix(next));
    }
    api.counters.with_state(|board| {
        // A registry that is down comes before the nodes that cannot connect to it.
        problems.extend(registry_problems(
            board,
            facts.seeds > 0,
            crate::time::now(),
        ));
        problems.extend(reported_problems(board));
    });
    let unconfirmed = some_names(api.imports.lists().differences());
    if !unconfirmed.is_empty() {
        let what = format!(
            "nodes know imports or removals that this manager lacks, so new nodes may pull other images: {unconfirmed}"
        );
        let next = "list them with darner images recover --dry-run, and take them back with darner images recover";
        problems.push(Finding::warning("unknown_imports", "", what).fix(next));
    }
    problems.extend(facts.ineffective_rules.iter().map(|(cluster, rule)| {
        let what = format!("a rule of cluster {cluster} has no effect: {rule}");
        let next = match rule.what {
            "blocked" => format!("remove it: darner cluster block {cluster} NAME --undo"),
            _ => format!("remove it: darner cluster registry {cluster} NAME --remove"),
        };
        let note = Finding::note("ineffective_rule", "", what).fix(next);
        note.page(format!("/clusters/{cluster}"))
    }));
    if facts.nodes.elsewhere > 0 {
        let what = format!(
            "this manager shows the traffic and images of {} of {} mirrors and seeds; the rest report to other managers",
            facts.nodes.up - facts.nodes.elsewhere,
            facts.nodes.up
        );
        let next = "darner savings, pulls and disk cover all nodes";
        problems.push(
            Finding::note("other_managers", "", what)
                .fix(next)
                .page("/savings"),
        );
    }
    let refused = api.sites.recently_refused(now_ms());
    if let Some(latest) = refused.first() {
        let what = format!(
            "the relay refused requests of {} in the last 24 hours, most recently of {}: {}",
            count_text(refused.len() as u64, "site"),
            latest.name,
            latest.last_refusal.as_deref().unwrap_or_default()
        );
        let next = "darner nodes --sites shows the last refusal of each site";
        problems.push(Finding::note("refused_sites", "", what).fix(next));
    }
    let jobs = api.jobs.running();
    if jobs >= MAX_RUNNING {
        let what = format!("{jobs} jobs are running, which is the maximum");
        problems.push(Finding::note("most_jobs", "", what).page("/jobs"));
    }
    let losses = [
        api.is_temporary.then_some(("manager", "the manager has no volume: a new pod loses accounts, tokens, rules, jobs and the list of imports")),
        facts.has_temporary_seeds.then_some(("seed", "seeds have no volume: a new pod reads its layers again, and needs hours to learn the tags for outages")),
    ];
    problems.extend(losses.into_iter().flatten().map(|(role, what)| {
        let next = format!("add volumes with the chart's {role}.persistence; the install guide's section on storage has the commands");
        Finding::note("no_volume", "", what).fix(next)
    }));
    if api.authority.is_none() {
        let what = "INSECURE: processes communicate in plain text and without authentication ([identity] insecure = true)";
        problems.push(Finding::note("insecure", "", what).page("/settings"));
    }
    sort::by_key(&mut problems, |problem| std::cmp::Reverse(problem.level));
    problems
}

/// Whether mirrors stand in for missing schedulers, as far as the nodes' reports to this manager
/// tell.
fn has_gossip(api: &Api, facts: &HealthFacts) -> bool {
    if facts.schedulers > 0 && facts.unscheduled.is_empty() {
        return false;
    }
    let up: Vec<_> = api.members.with_state(|members| {
        let up = members
            .nodes()
            .filter(|(_, presence)| *presence == NodePresence::Up);
        up.map(|(record, _)| MemberKey::of(&record.host)).collect()
    });
    api.images.with_state(|catalog| {
        let mut reports = up
            .iter()
            .filter_map(|key| catalog.outage_report(key))
            .peekable();
        reports.peek().is_some() && reports.all(|it| it.head.has_gossip)
    })
}

/// Whether nodes serve held images, or fail to read a registry.
pub fn is_in_outage(api: &Api) -> bool {
    api.counters.with_state(|board| {
        let mut registries = board.registries();
        let mut parts = board.shortcomings_by_kind().into_keys();
        registries.any(|it| board.failed_reads(it).is_some())
            || parts.any(|it| OUTAGE_PARTS.contains(&it.part.as_str()))
    })
}

/// What members lack by their own judgement, the most frequent first, and notes last.
fn reported_problems(board: &CounterBoard) -> impl Iterator<Item = Finding> {
    let mut shortcomings: Vec<_> = board.shortcomings_by_kind().into_iter().collect();
    sort::by_key(&mut shortcomings, |(it, members)| {
        (is_note(&it.part), std::cmp::Reverse(members.len()))
    });
    let shortcomings = shortcomings.into_iter().take(MAX_SHORTCOMINGS);
    shortcomings.map(|(shortcoming, mut members)| {
        // Each role of one process reports the same.
        sort::by(&mut members, |one, other| one.id.cmp(&other.id));
        members.dedup_by(|one, other| one.id == other.id);
        let what = format!("{}: {}", format_members(&members), shortcoming.reason);
        let page = match members[..] {
            [one] if one.role != Role::Scheduler => format!("/nodes/{}", one.id),
            _ => "/nodes".to_owned(),
        };
        let finding = if is_note(&shortcoming.part) {
            Finding::note("process_note", subject(members), what)
        } else if shortcoming.part == SERVES_HELD_IMAGES {
            Finding::warning("process_degraded", subject(members), what).fix(IN_OUTAGE)
        } else {
            Finding::warning("process_degraded", subject(members), what)
        };
        finding.page(page)
    })
}

/// The note of the nodes on which fast unpacking lacks CPU time.
pub(super) fn starved_unpacking(board: &CounterBoard) -> Option<String> {
    let mut shortcomings = board.shortcomings_by_kind().into_iter();
    let (note, members) = shortcomings.find(|(it, _)| it.part == UNPACK_CPU)?;
    Some(format!("{}: {}", format_members(&members), note.reason))
}

/// Alerts select a node without a mirror by the kind `node_down`.
fn pending_problems(pending: &[PendingMirror]) -> impl Iterator<Item = Finding> {
    [true, false].into_iter().filter_map(|is_unschedulable| {
        let mirrors = || pending.iter().filter(move |it| it.is_unschedulable == is_unschedulable);
        let first = mirrors().next()?;
        let keys = Vec::from_iter(mirrors().map(|it| MemberKey { role: Role::Mirror, id: it.node.clone() }));
        let nodes = format_members(&Vec::from_iter(&keys));
        let what = format!("the mirror's pod is Pending on {nodes}, so pulls there bypass Darner: {}", first.why);
        let next = if is_unschedulable {
            "make room on the node, lower the requests in the chart's mirror.resources and fastUnpack.resources, or set mirror.priorityClassName".to_owned()
        } else {
            format!("in Darner's namespace, run kubectl describe pod {}", first.pod)
        };
        Some(Finding::warning("node_down", subject(&keys), what).fix(next).page(ABSENT_NODES_PAGE))
    })
}

/// `pending` is `None` outside Kubernetes.
fn member_problems(
    facts: &HealthFacts,
    pending: Option<&[PendingMirror]>,
    has_gossip: bool,
) -> Vec<Finding> {
    let NodeCount { up, away, down, .. } = &facts.nodes;
    let remedy = |on_hosts, on_kubernetes| pending.map_or(on_hosts, |_| on_kubernetes);
    let mut problems = Vec::from_iter(pending_problems(pending.unwrap_or_default()));
    let pending_nodes = HashSet::<_>::from_iter(pending.into_iter().flatten().map(|it| &it.node));
    if *up == 0 {
        let (what, next) = if facts.nodes.all() == 0 {
            (
                "no node has joined the cluster",
                "create a join token, and start a mirror with it on each node",
            )
        } else {
            (
                "no node is up",
                "start the mirrors, and see their logs if they do not stay up",
            )
        };
        let next = remedy(
            next,
            "check the mirrors' pods with kubectl, and the chart's mirror.nodeSelector",
        );
        problems.push(
            Finding::failure("no_node", "", what)
                .fix(next)
                .page("/nodes"),
        );
    }
    let restart = format!(
        "away, as in a restart; after {} minutes that counts as down",
        RESTART_MS / 60_000
    );
    for (nodes, level, kind, state) in [
        (down, Level::Warning, "node_down", "down"),
        (away, Level::Note, "node_away", &*restart),
    ] {
        let nodes = Vec::from_iter(nodes.iter().filter(|it| !pending_nodes.contains(&it.id)));
        let (verb, id) = match &nodes[..] {
            [] => continue,
            [one] => ("is", one.id.as_str()),
            _ => ("are", "ID"),
        };
        let what = format!("{} {verb} {state}", format_members(&nodes));
        let first = remedy(
            "start the node again, or run darner doctor on it",
            "check its pod and Node with kubectl",
        );
        let next = format!("{first}, or if it has left for good: darner nodes rm {id}");
        problems.push(
            Finding::new(level, kind, subject(nodes), what)
                .fix(next)
                .page(ABSENT_NODES_PAGE),
        );
    }
    if facts.schedulers == 0 {
        let (level, what) = if has_gossip {
            (
                Level::Note,
                "no scheduler is up, so nodes find each other by gossip",
            )
        } else {
            (
                Level::Warning,
                "no scheduler is up: nodes read from registries by themselves",
            )
        };
        let next = remedy(
            "start one: darner scheduler",
            "check the scheduler's pod with kubectl, and the chart's scheduler.replicas",
        );
        problems.push(
            Finding::new(level, "no_scheduler", "", what)
                .fix(next)
                .page("/nodes"),
        );
    }
    if facts.schedulers > 0 && !has_gossip {
        problems.extend(facts.unscheduled.iter().map(|name| {
            let what = format!(
                "cluster {name} has no scheduler of its own: its nodes keep using those they knew"
            );
            Finding::warning("no_scheduler", name, what).page(format!("/clusters/{name}"))
        }));
    }
    problems
}

fn registry_problems(board: &CounterBoard, has_seeds: bool, now: i64) -> Vec<Finding> {
    let readers = if has_seeds { "seeds" } else { "mirrors" };
    let give_account =
        format!("give the {readers} an account of the registry, which has a higher limit");
    let quotas = board.quotas();
    let now = u64::try_from(now).unwrap_or(0) / 1000;
    let mut problems = Vec::new();
    for registry in board.registries() {
        let quota = quotas.get(registry).copied().unwrap_or_default();
        let what = if let Some(failed) = board.failed_reads(registry) {
            let what = format!("{registry}: {failed}");
            let last = board.last_error(registry);
            // An error from before these reads has another cause.
            let since = failed.since_ms.saturating_sub(REPORT_LAG_MS);
            let next = match last.filter(|(_, error)| error.at_ms >= since) {
                Some((node, error)) => format!("run darner doctor on {node}, which reports: {}", error.message),
                None => "run darner doctor on a node: it says whether the registry answers, and what it answers".to_owned(),
            };
            Finding::warning("registry_fails", registry.as_str(), what).fix(next)
        } else if quota.quiet_until > now {
            let until = crate::users::clock(quota.quiet_until * 1000);
            let what = format!("{registry} limits requests until {until} UTC or later");
            Finding::warning("registry_limits", registry.as_str(), what).fix(&give_account)
        } else if quota.remaining == Some(0) {
            let until = quota.resets_at.map(|at| crate::users::clock(at * 1000));
            let until = until.map_or_else(String::new, |at| format!(" until {at} UTC"));
            let what = format!("the rate limit of {registry} is used up{until}");
            Finding::warning("registry_limits", registry.as_str(), what).fix(&give_account)
        } else {
            continue;
        };
        problems.push(what.page("/upstreams"));
    }
    problems
}

/// Clusters that have nodes but no scheduler of their own.
pub(crate) fn unscheduled(membership: &MembershipState) -> Vec<String> {
    let clusters = membership.clusters();
    let with = |role| {
        let members = membership.of_role(role, None);
        members.map(|record| clusters.of(&record.host))
    };
    let mut names: BTreeSet<_> = with(Role::Mirror).chain(with(Role::Seed)).collect();
    for name in with(Role::Scheduler) {
        names.remove(name);
    }
    names.into_iter().map(str::to_owned).collect()
}

fn subject<'a>(members: impl IntoIterator<Item = &'a MemberKey>) -> String {
    Vec::from_iter(members.into_iter().map(|it| it.id.as_str())).join(" ")
}

/// Names some of the members and counts the others.
fn format_members(members: &[&MemberKey]) -> String {
    let ids = members.iter().take(MAX_NAMED).map(|key| key.id.to_string());
    let ids = ids.collect::<Vec<_>>().join(", ");
    match members.len().saturating_sub(MAX_NAMED) {
        0 => ids,
        more => format!("{ids} and {more} more"),
    }
}
