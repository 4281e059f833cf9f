//! The list of nodes, and one node.

use axum::Extension;
use axum::extract::{Path, State};
use darner_api::members::{Degraded, MemberInfo, MemberQuery, NodePresence, NodeQuery};
use darner_api::pulls::views::count_text;
use darner_manager::api::extract::Query;
use darner_manager::clusters::assignment::DEFAULT;
use darner_manager::membership::MemberKey;
use darner_manager::operations::join::RevokedNode;
use darner_manager::operations::overview::{NodeCounters, NodeDetails, PastSpan};
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::pulls::traffic_rows::{TrafficScope, WeekTraffic};
use darner_manager::sort;
use darner_proto::id::Role as MemberRole;
use maud::{Html, html};

use super::confirm;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{
    self, BadgeTone, ConsolePage, PageResult, PageVisit, action, badge, figures, see_other,
};
use super::picture::chart::{ChartQuery, ChartSteps};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::{overview, text};

const FILTERS: &[Filter] = &[
    Filter::text("id", "Id starts with", ""),
    Filter::one_of("role", "Role", &["mirror", "seed"]),
    Filter::one_of("state", "State", &["up", "away", "down"]),
    Filter::CLUSTER,
    Filter::LABELS,
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<NodeQuery>,
) -> PageResult {
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            let table = node_table();
            let week = api.pulls.week(TrafficScope::Nodes).await;
            let nodes = listing.page(&table, all_rows(&api, &visit, &listing, &week).await?)?;
            let empty = if listing.is_filtered() {
                html! { "No node matches these filters. " a href="/nodes" { "Show all" } }
            } else {
                html! { "No node has joined yet. " a href="/new/join-token" { "Create a join token" } " for the command that adds one." }
            };
            Ok(ConsolePage {
                title: "Nodes".to_owned(),
                actions: html! { @if visit.may(operations::join::create) { (action("/new/join-token", "Add nodes")) } },
                filters: listing.filters(FILTERS),
                main: html! {
                    (listing.draw(&table, &nodes, &empty))
                    (text::traffic_period(week.since_ms))
                },
                forms: revoke_form(&visit),
            })
        })
        .await
}

/// The nodes and schedulers that match the search, absent nodes first.
async fn all_rows(
    api: &Api,
    visit: &PageVisit,
    listing: &ListQuery<NodeQuery>,
    week: &WeekTraffic,
) -> Result<Vec<NodeDetails>, Problem> {
    let read = |query| async { operations::members::nodes(api, visit.authorized()?, query).await };
    let mut all = schedulers(api, visit, &listing.query).await?;
    all.extend(listing.load_all(read).await?);
    sort::by_key(&mut all, |member| member.state);
    Ok(api.counters.with_state(|board| {
        let rows = all.into_iter().map(|member| NodeDetails {
            counted: key(&member).and_then(|key| NodeCounters::new(&key, board, week)),
            member,
        });
        rows.collect()
    }))
}

/// `None` for a scheduler, which has no counters.
fn key(node: &MemberInfo) -> Option<MemberKey> {
    let mut roles = [MemberRole::Mirror, MemberRole::Seed].into_iter();
    let role = roles.find(|role| role.to_string() == node.role)?;
    Some(MemberKey {
        role,
        id: node.id.parse().ok()?,
    })
}

/// The schedulers that match the search; none if the search is for mirrors or seeds.
async fn schedulers(
    api: &Api,
    visit: &PageVisit,
    query: &NodeQuery,
) -> Result<Vec<MemberInfo>, Problem> {
    if query.role.is_some() || query.state.is_some_and(|state| state != NodePresence::Up) {
        return Ok(Vec::new());
    }
    let query = MemberQuery {
        limit: None,
        after: None,
        ..query.clone().into()
    };
    let found = operations::members::schedulers(api, visit.authorized()?, query).await?;
    Ok(found.items)
}

fn node_table() -> ConsoleTable<'static, NodeDetails> {
    ConsoleTable::<NodeDetails>::new("Nodes and schedulers")
        .column("Node", |it| node_name(&it.member))
        .sorted(|it| it.member.id.clone())
        .column("State", |it| state(&it.member))
        .sorted(|it| 2 * it.member.state as u64 + u64::from(it.member.degraded.is_empty()))
        .column("Role", |it| html! { (it.member.role) @if it.member.cluster != DEFAULT { p.reason { "in " (it.member.cluster) } } })
        .sorted(|it| it.member.role.clone())
        .number("Disk", disk)
        .sorted(|it| Some(it.counted.as_ref()?.held_bytes))
        .bytes("To clients", |it| Some(it.counted.as_ref()?.served_bytes.total()))
        .bytes("To nodes", |it| Some(it.counted.as_ref()?.uploaded_bytes))
        .bytes("From registries", |it| Some(it.counted.as_ref()?.upstream_bytes))
        .text("Version", |it| it.member.version.as_deref().unwrap_or("–"))
        .time("Last seen", |it| it.member.last_seen_ms)
}

fn node_name(node: &MemberInfo) -> Html {
    html! {
        @if key(node).is_some() { a href={ "/nodes/" (node.id) } { (node.id) } } @else { (node.id) }
        p.reason { (node.address) @if !node.labels.is_empty() { ", " (labels(node)) } }
        @if !node.degraded.is_empty() {
            @let all = Vec::from_iter(node.degraded.iter().map(|it| it.reason.as_str()));
            // A scheduler has no page of its own.
            @if key(node).is_some() { (text::brief(&all.join(". "))) } @else { (reasons(&node.degraded)) }
        }
    }
}

fn disk(node: &NodeDetails) -> Html {
    html! {
        @if let Some(it) = &node.counted {
            (text::bytes(it.held_bytes)) span.note { " of " (text::bytes(it.capacity_bytes)) }
            meter max=(it.capacity_bytes) value=(it.held_bytes) aria-label={ "Store of " (node.member.id) } {}
        } @else { "–" }
    }
}

fn state(node: &MemberInfo) -> Html {
    match node.state {
        NodePresence::Down => badge(BadgeTone::Bad, "down"),
        NodePresence::Away => badge(BadgeTone::Calm, "away"),
        NodePresence::Up if node.degraded.is_empty() => badge(BadgeTone::Good, "up"),
        NodePresence::Up => badge(BadgeTone::Warning, "degraded"),
    }
}

/// The problems that a node reports, and what to do about them.
fn reasons(degraded: &[Degraded]) -> Html {
    html! { @for one in degraded { p.reason { (one.reason) } } }
}

fn labels(node: &MemberInfo) -> String {
    let labels = node.labels.iter();
    let labels: Vec<_> = labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if labels.is_empty() {
        "–".to_owned()
    } else {
        labels.join(", ")
    }
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
    Query(ChartQuery { span }): Query<ChartQuery>,
) -> PageResult {
    visit
        .live(&api, (id, span), move |api, visit, (id, span)| async move {
            let node = operations::overview::node(&api, visit.authorized()?, id.clone()).await?;
            let main = node_details(&api, &node, span);
            Ok(ConsolePage {
                actions: html! {
                    (layout::secondary_action(&format!("/images?node={id}"), "Images"))
                    (layout::secondary_action(&format!("/pulls?node={id}"), "Pulls"))
                    (layout::secondary_action(&format!("/nodes/{id}/disk"), "Disk"))
                    @if visit.may(operations::members::remove_node) && node.member.state != NodePresence::Up {
                        form method="post" action={ "/nodes/" (id) "/remove" } { (visit.csrf()) button.quiet { "Remove from the cluster" } }
                    }
                    @if visit.may(operations::join::revoke_node) { (confirm::confirm_button(&visit, "/revocations", "Revoke certificates", &id)) }
                },
                title: id,
                main,
                ..ConsolePage::default()
            })
        })
        .await
}

fn node_details(api: &Api, node: &NodeDetails, span: Option<PastSpan>) -> Html {
    let member = &node.member;
    let history = ChartSteps::read(span, |span| {
        let points = key(member).map(|key| {
            api.counters
                .with_state(|board| board.node_history(&key, span))
        });
        points.unwrap_or_default()
    });
    html! {
        p { (state(member)) }
        (reasons(&member.degraded))
        @if member.state != NodePresence::Up {
            p { "It does not report to the manager. Check its host and its mirror's log, or remove it if it has left for good." }
        }
        @match &node.counted {
            Some(counted) => { (counters(&member.id, counted, span, &history)) }
            None => { p { "It has not reported counters to this manager yet." } }
        }
        h2 { "About this node" }
        dl.facts {
            div { dt { "Role" } dd { (member.role) } }
            div { dt { "Cluster" } dd { a href={ "/clusters/" (member.cluster) } { (member.cluster) } } }
            div { dt { "Address" } dd { (member.address) } }
            div { dt { "Labels" } dd { (labels(member)) } }
            div { dt { "Version" } dd { (member.version.as_deref().unwrap_or("–")) } }
            div { dt { "Upload slots" } dd { (member.upload_slots) } }
            div { dt { "Last seen" } dd { (text::time(member.last_seen_ms)) } }
        }
    }
}

fn counters(
    id: &str,
    counted: &NodeCounters,
    span: Option<PastSpan>,
    history: &ChartSteps<3>,
) -> Html {
    html! {
        (figures([
            ("Sent to clients", text::bytes(counted.served_bytes.total()), format!("{}, {} failed", count_text(counted.requests, "request"), text::number(counted.errors))),
            ("Sent to other nodes", text::bytes(counted.uploaded_bytes), String::new()),
            ("Read from registries", text::bytes(counted.upstream_bytes), count_text(counted.upstream_requests, "request")),
            ("Tasks running", text::number(counted.running), String::new()),
        ]))
        (text::traffic_period(counted.since_ms))
        (overview::throughput(&format!("/nodes/{id}"), span, history))
        (overview::served("Sources of the bytes sent to clients", counted.served_bytes))
        (layout::usage_meter("Store", counted.held_bytes, counted.capacity_bytes))
        @if counted.shared_bytes > 0 {
            p.note { (text::bytes(counted.shared_bytes)) " more are read from the container runtime's files. The node keeps no second copy of them." }
        }
    }
}

pub(super) async fn remove(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    operations::members::remove_node(&api, visit.authorized()?, id).await?;
    Ok(see_other("/nodes"))
}

/// The form to revoke certificates by a node's id: a node that has left has no page.
fn revoke_form(visit: &PageVisit) -> Html {
    let form = ConsoleForm::new("/revocations", "Revoke certificates")
        .with([FormField::text("id", "Node id").required()]);
    html! {
        @if visit.may(operations::join::revoke_node) {
            details {
                summary { "Revoke the certificates of a node that is not listed" }
                (form.show(visit, &SubmittedForm::default()))
            }
        }
    }
}

pub(super) async fn revoke(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> PageResult {
    let id = ["id", "what"].map(|name| submitted.get(name));
    let id = id.into_iter().find(|id| !id.is_empty()).unwrap_or_default();
    let revoked = operations::join::revoke_node(&api, visit.authorized()?, id.to_owned()).await?;
    Ok(visit.form_result(&ConsolePage {
        title: "Certificates revoked".to_owned(),
        main: revocation(&revoked),
        ..ConsolePage::default()
    }))
}

fn revocation(RevokedNode { id, known }: &RevokedNode) -> Html {
    html! {
        p { "Every process refuses " strong { (id) } " within a minute." }
        @if !known {
            p role="alert" { "No process of this id is known here: check the spelling." }
        }
        p { a href="/nodes" { "Back to the list" } }
    }
}
