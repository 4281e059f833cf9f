//! Clusters and their rules. Every form changes one part of a cluster.
//!
//! Another administrator may change the cluster while a form is open. So only the fields that the
//! user has changed are applied to the present settings, and the lines of the blocks are merged one
//! by one.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use darner_api::clusters::{
    ClusterSettings, MemberRule, NewCluster, REGISTRY_SETTINGS, RegistryRule, RegistrySetting,
    SettingValue, StoredCluster,
};
use darner_api::name::Name;
use darner_manager::api::extract::Query;
use darner_manager::clusters::assignment::DEFAULT;
use darner_manager::clusters::passwords::RegistryPasswords;
use darner_manager::operations::named::ResourceChange;
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_service_settings::values;
use maud::{Html, html};
use serde::Deserialize;

use super::confirm::confirm_button_with;
use super::form::{ConsoleForm, FormField, was};
use super::gate::SubmittedForm;
use super::layout::{ConsolePage, PageResult, PageVisit, action, see_other};
use super::search::{ListQuery, link};
use super::table::ConsoleTable;
use super::text;

const AT: &str = "/clusters";

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    let table = ConsoleTable::<StoredCluster>::new("Clusters")
        .column(
            "Name",
            |it| html! { a href={ (AT) "/" (it.name) } { (it.name) } },
        )
        .sorted(|it| it.name.clone())
        .number("Position", |it| it.settings.position)
        .sorted(|it| u64::from(it.settings.position))
        .column("Hosts", hosts)
        .column("Registries", |it| {
            text::lines(
                it.settings
                    .rules
                    .upstreams
                    .iter()
                    .map(|rule| &rule.registry),
            )
        })
        .count("Blocked", |it| it.settings.rules.blocked.len() as u64);
    let found = api.clusters.all().await?;
    Ok(visit.page(&ConsolePage {
        title: "Clusters".to_owned(),
        actions: html! { @if visit.may(operations::clusters::create) { (action("/new/cluster", "Create a cluster")) } },
        main: html! {
            p { "A cluster's hosts use only its own schedulers and seeds. A host belongs to the first cluster by position that it matches, or to " code { (DEFAULT) } "." }
            (listing.whole(&table, found, &html! {}))
        },
        ..ConsolePage::default()
    }))
}

fn hosts(cluster: &StoredCluster) -> Html {
    let members = &cluster.settings.members;
    let texts = members.networks.iter().chain(&members.hosts).cloned();
    let labels = members
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    let rest = (cluster.name == DEFAULT).then(|| "hosts that match no other cluster".to_owned());
    text::lines(texts.chain(labels).chain(rest))
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    let StoredCluster {
        settings, version, ..
    } = operations::clusters::show(&api, visit.authorized()?, name.clone()).await?;
    Ok(visit.page(&ConsolePage {
        title: format!("Cluster {name}"),
        actions: html! { @if visit.may(operations::clusters::remove) { (remove_button(&visit, &name, version)) } },
        main: html! { (facts(&settings)) (registries(&visit, &name, &settings)) },
        forms: html! { @if visit.may(operations::clusters::replace) { (forms(&visit, &name, &settings)) } },
        ..ConsolePage::default()
    }))
}

fn facts(cluster: &ClusterSettings) -> Html {
    let limits = cluster.rules.limits;
    let directions = [
        ("Uploads of a node", limits.upload),
        ("Downloads of a node", limits.download),
        ("Registry downloads of a node", limits.upstream),
    ];
    html! {
        p { "A node's own settings take precedence over these." }
        dl.facts {
            @for (what, rate) in directions {
                div {
                    dt { (what) }
                    dd { @if let Some(rate) = rate { (values::show_rate(rate)) } @else { "no limit" } }
                }
            }
            div {
                dt { "Blocked" }
                dd { @for one in &cluster.rules.blocked { code { (one) } br; } @if cluster.rules.blocked.is_empty() { "nothing" } }
            }
        }
    }
}

fn registries(visit: &PageVisit, of: &str, cluster: &ClusterSettings) -> Html {
    let may_change = visit.may(operations::clusters::replace);
    let name = |rule: &RegistryRule| {
        let form = link(&format!("{AT}/{of}/registry"), "registry", &rule.registry);
        html! { @if may_change { a href=(form) { (rule.registry) } } @else { (rule.registry) } }
    };
    let remove = |rule: &RegistryRule| {
        let fields = html! { input type="hidden" name="registry" value=(rule.registry); };
        let path = format!("{AT}/{of}/registries/remove");
        html! { @if may_change { (confirm_button_with(visit, &path, "Remove", &rule.registry, &fields)) } }
    };
    let table = ConsoleTable::<RegistryRule>::new("Registries")
        .column("Registry", name)
        .column("URL", |it| {
            text::names([it.url.as_deref().unwrap_or("the registry's own")])
        })
        .column(
            "Mirrors",
            |it| html! { (text::names(&it.mirrors)) @if it.mirrors.is_empty() { "–" } },
        )
        .column("Tags", tags)
        .number("Connections", |it| text::or_dash(it.max_connections))
        .column("Login", login)
        .column("Remove", remove);
    let empty = html! { "Nodes use the registries of their own settings. Those that are set here are added." };
    table.draw(&cluster.rules.upstreams, &empty)
}

/// How long tags and removed content are served.
fn tags(rule: &RegistryRule) -> String {
    let times = [
        ("fresh for", rule.tag_ttl_seconds),
        ("stale for", rule.tag_stale_seconds),
        ("removed content kept for", rule.keep_removed_seconds),
    ];
    let parts = times.into_iter();
    let parts =
        parts.filter_map(|(what, seconds)| Some(format!("{what} {}", shown_seconds(seconds?))));
    text::list(&Vec::from_iter(parts))
}

fn login(rule: &RegistryRule) -> String {
    let user = rule.username.as_ref().map(|user| format!("as {user}"));
    let ca = rule.ca.is_some().then(|| "own CAs".to_owned());
    let kept = "private content stays on its node".to_owned();
    let kept = rule.keep_private_on_node.then_some(kept);
    text::list(&Vec::from_iter([user, ca, kept].into_iter().flatten()))
}

fn remove_button(visit: &PageVisit, name: &str, version: i64) -> Html {
    let button = match name {
        DEFAULT => "Reset the cluster",
        _ => "Remove the cluster",
    };
    let path = format!("{AT}/{name}/remove");
    let version = html! { input type="hidden" name="version" value=(version); };
    confirm_button_with(visit, &path, button, name, &version)
}

fn forms(visit: &PageVisit, of: &str, cluster: &ClusterSettings) -> Html {
    let parts = [
        ClusterPart::Registry,
        ClusterPart::Limits,
        ClusterPart::Blocked,
        ClusterPart::Members,
    ];
    // Every host that matches no other cluster belongs to the default one.
    let has = |part: &ClusterPart| !matches!(part, ClusterPart::Members) || of != DEFAULT;
    html! {
        h2 { "Change" }
        @for part in parts.into_iter().filter(has) {
            details {
                summary { (part.title()) }
                (part.form(of, cluster, "").show(visit, &SubmittedForm::default()))
            }
        }
    }
}

fn registry(mut rule: RegistryRule) -> Vec<FormField> {
    let name = FormField::text("registry", "Registry").value(&rule.registry);
    let mut fields = vec![name.required().hint("The name that clients use")];
    for setting in REGISTRY_SETTINGS {
        let (key, label, value) = (setting.key(), setting.label, (setting.value)(&mut rule));
        let field = match &value {
            SettingValue::Url(text) | SettingValue::User(text) => {
                FormField::text(key, label).optional_value(text.as_ref())
            }
            SettingValue::Urls(urls) => FormField::lines(key, label).value(urls.join("\n")),
            SettingValue::Certificates(pem) => {
                FormField::lines(key, label).optional_value(pem.as_ref())
            }
            SettingValue::Seconds(seconds) => {
                FormField::text(key, label).optional_value(seconds.map(shown_seconds))
            }
            SettingValue::Count(count) => {
                FormField::number(key, label, "1", "1024").optional_value(**count)
            }
            SettingValue::Switch(is_on) => {
                FormField::checkbox(key, label).optional_value(is_on.then_some("on"))
            }
        };
        fields.push(field.hint(setting.help));
        if let SettingValue::User(_) = value {
            let hint = "May be empty if URL and user stay the same; it is not shown again";
            fields.push(FormField::new_password("password", "Password of that user").hint(hint));
        }
    }
    fields
}

fn shown_seconds(seconds: u32) -> String {
    values::show_duration(Duration::from_secs(seconds.into()))
}

fn rule_for<'a>(cluster: &'a ClusterSettings, registry: &str) -> Option<&'a RegistryRule> {
    cluster
        .rules
        .upstreams
        .iter()
        .find(|it| it.registry.eq_ignore_ascii_case(registry))
}

#[derive(Debug, Deserialize)]
pub(super) struct RegistryQuery {
    registry: String,
}

/// The form for a registry that has settings, with those settings.
pub(super) async fn edit_registry(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
    Query(RegistryQuery { registry }): Query<RegistryQuery>,
) -> PageResult {
    let StoredCluster { settings, .. } =
        operations::clusters::show(&api, visit.authorized()?, name.clone()).await?;
    rule_for(&settings, &registry).ok_or_else(|| Problem::no_such("registry", &registry))?;
    let form = ClusterPart::Registry.form(&name, &settings, &registry);
    Ok(visit.page(&ConsolePage {
        title: format!("Registry {registry} of cluster {name}"),
        main: form.show(&visit, &SubmittedForm::default()),
        ..ConsolePage::default()
    }))
}

/// Applies to `blocks` what the user has changed in the form's list.
fn merge_blocks(blocks: &mut Vec<String>, submitted: &SubmittedForm) {
    let (was, now) = (
        lines(submitted, &was("blocked")),
        lines(submitted, "blocked"),
    );
    let (before, after): (HashSet<_>, HashSet<_>) = (was.iter().collect(), now.iter().collect());
    blocks.retain(|it| !before.contains(it) || after.contains(it));
    blocks.extend(now.iter().filter(|it| !before.contains(it)).cloned());
}

fn limits(cluster: &ClusterSettings) -> Vec<FormField> {
    let limits = cluster.rules.limits;
    let field = |name, label, rate| FormField::rate(name, label).value(shown_rate(rate));
    vec![
        field("upload", "Uploads of a node", limits.upload),
        field("download", "Downloads of a node", limits.download),
        field("upstream", "Downloads from registries", limits.upstream),
    ]
}

fn blocked(cluster: &ClusterSettings) -> Vec<FormField> {
    vec![
        FormField::lines("blocked", "Blocked content, one per line")
            .value(cluster.rules.blocked.join("\n"))
            .hint("digests, and names such as nginx:1.27, ghcr.io/team/* or hf://team/model; without a tag, all tags"),
    ]
}

fn members(cluster: &ClusterSettings) -> Vec<FormField> {
    let ClusterSettings {
        position, members, ..
    } = cluster;
    let labels = members.labels.iter();
    let labels: Vec<_> = labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    vec![
        FormField::lines("networks", "Networks, one per line")
            .value(members.networks.join("\n"))
            .hint("such as 10.1.0.0/16, that the hosts' addresses are in"),
        FormField::lines("hosts", "Node ids, one per line").value(members.hosts.join("\n")),
        FormField::lines("labels", "Labels, one per line")
            .value(labels.join("\n"))
            .hint("key=value, in which * matches any text; a host must match one network, one id and all labels, as far as they are given"),
        FormField::number("position", "Position", "0", "1000000")
            .value(position)
            .hint("a host belongs to the first cluster that it matches"),
    ]
}

fn shown_rate(rate: Option<u64>) -> String {
    rate.map(values::show_rate).unwrap_or_default()
}

/// The rate in a field. An unchanged one stays, even if the form would refuse it.
fn rate(
    submitted: &SubmittedForm,
    name: &str,
    before: Option<u64>,
) -> Result<Option<u64>, Problem> {
    if submitted.get(name) == shown_rate(before) {
        Ok(before)
    } else {
        submitted.typed(name, values::rate)
    }
}

fn lines(submitted: &SubmittedForm, name: &str) -> Vec<String> {
    let lines = submitted
        .get(name)
        .lines()
        .filter_map(|line| line.split('#').next());
    let words = lines.flat_map(str::split_whitespace);
    words.map(str::to_owned).collect()
}

fn given(submitted: &SubmittedForm, name: &str) -> Option<String> {
    Some(submitted.get(name).to_owned()).filter(|text| !text.is_empty())
}

fn members_of(submitted: &SubmittedForm) -> Result<(u32, MemberRule), Problem> {
    let label = |text: String| match text.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err(Problem::bad_request(format!(
            "labels: {text} is not key=value"
        ))),
    };
    let labels = lines(submitted, "labels").into_iter().map(label);
    let members = MemberRule {
        networks: lines(submitted, "networks"),
        hosts: lines(submitted, "hosts"),
        labels: labels.collect::<Result<BTreeMap<_, _>, _>>()?,
    };
    Ok((submitted.optional("position")?.unwrap_or(0), members))
}

fn registry_of(submitted: &SubmittedForm) -> Result<RegistryRule, Problem> {
    let mut rule = RegistryRule {
        registry: submitted.get("registry").to_owned(),
        ..RegistryRule::default()
    };
    for setting in REGISTRY_SETTINGS {
        let key = setting.key();
        match (setting.value)(&mut rule) {
            SettingValue::Url(text)
            | SettingValue::User(text)
            | SettingValue::Certificates(text) => *text = given(submitted, key),
            SettingValue::Urls(urls) => *urls = lines(submitted, key),
            SettingValue::Seconds(seconds) => {
                *seconds = submitted
                    .typed(key, values::seconds)?
                    .map(RegistrySetting::seconds)
            }
            SettingValue::Count(count) => *count = submitted.optional(key)?,
            SettingValue::Switch(is_on) => *is_on = given(submitted, key).is_some(),
        }
    }
    Ok(rule)
}

fn create_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new(AT, "Create the cluster")
        .with([FormField::text("name", "Name").required().max_length(64)])
        .with(members(&ClusterSettings::default()));
    ConsolePage {
        title: "Create a cluster".to_owned(),
        main: html! {
            p { "Its hosts use only its own schedulers and seeds, and its rules." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new(visit: PageVisit) -> Response {
    visit.page(&create_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let created = async {
        let name: Name = submitted.parse("name")?;
        let (position, members) = members_of(&submitted)?;
        let new = NewCluster {
            name,
            by: None,
            position,
            members,
            rules: Default::default(),
            passwords: Default::default(),
        };
        Ok(operations::clusters::create(&api, visit.authorized()?, new)
            .await?
            .name)
    };
    match created.await {
        Ok(name) => see_other(&format!("{AT}/{name}")),
        Err(problem) => visit.rejected(&problem, create_page(&visit, &submitted)),
    }
}

/// The part of a cluster that a form changes.
#[derive(Debug, Clone, Copy)]
enum ClusterPart {
    Members,
    Limits,
    Blocked,
    Registry,
    NoRegistry,
}

impl ClusterPart {
    fn title(self) -> &'static str {
        match self {
            Self::Members => "Choose its hosts",
            Self::Limits => "Set limits",
            Self::Blocked => "Block content",
            Self::Registry | Self::NoRegistry => "Set a registry",
        }
    }

    /// `edited` is the registry whose settings fill the form.
    fn form(self, name: &str, cluster: &ClusterSettings, edited: &str) -> ConsoleForm {
        let (part, fields) = match self {
            Self::Members => ("members", members(cluster)),
            Self::Limits => ("limits", limits(cluster)),
            Self::Blocked => ("blocked", blocked(cluster)),
            Self::Registry | Self::NoRegistry => {
                let rule = rule_for(cluster, edited).cloned().unwrap_or_default();
                ("registries", registry(rule))
            }
        };
        ConsoleForm::editing(format!("{AT}/{name}/{part}")).with(fields)
    }

    fn change(
        self,
        submitted: &SubmittedForm,
        cluster: &mut ClusterSettings,
    ) -> Result<RegistryPasswords, Problem> {
        let edited = submitted.get(&was("registry"));
        let merged = &self.form("", cluster, edited).apply(submitted);
        match self {
            Self::Members => (cluster.position, cluster.members) = members_of(merged)?,
            Self::Limits => {
                let limits = &mut cluster.rules.limits;
                limits.upload = rate(merged, "upload", limits.upload)?;
                limits.download = rate(merged, "download", limits.download)?;
                limits.upstream = rate(merged, "upstream", limits.upstream)?;
            }
            Self::Blocked => merge_blocks(&mut cluster.rules.blocked, submitted),
            // The registry is new, or has been removed since the form was opened.
            Self::Registry if rule_for(cluster, edited).is_none() => {
                return set_rule(cluster, edited, submitted);
            }
            Self::Registry => return set_rule(cluster, edited, merged),
            Self::NoRegistry => {
                let registry = submitted.get("registry");
                let upstreams = &mut cluster.rules.upstreams;
                upstreams.retain(|known| known.registry != registry);
            }
        }
        Ok(RegistryPasswords::default())
    }
}

/// Replaces the rule of the registry `edited`, even under another name, or adds a rule.
fn set_rule(
    cluster: &mut ClusterSettings,
    edited: &str,
    submitted: &SubmittedForm,
) -> Result<RegistryPasswords, Problem> {
    let rule = registry_of(submitted)?;
    if rule_for(cluster, &rule.registry).is_some() && !edited.eq_ignore_ascii_case(&rule.registry) {
        let why = format!(
            "{} has settings already. To change them, click its name in the table.",
            rule.registry
        );
        return Err(Problem::new(StatusCode::CONFLICT, why));
    }
    let passwords = match submitted.raw("password") {
        password if password.is_empty() => RegistryPasswords::default(),
        password => RegistryPasswords::one(&rule.registry, password),
    };
    let rules = &mut cluster.rules.upstreams;
    match rules
        .iter_mut()
        .find(|it| it.registry.eq_ignore_ascii_case(edited))
    {
        Some(known) => *known = rule,
        None => rules.push(rule),
    }
    Ok(passwords)
}

async fn change(
    part: ClusterPart,
    api: Api,
    visit: PageVisit,
    name: String,
    submitted: SubmittedForm,
) -> PageResult {
    let changed = async {
        let change = ResourceChange::in_path(&visit.caller, &name, None)?;
        operations::clusters::edit(&api, visit.authorized()?, change, |cluster| {
            part.change(&submitted, cluster)
        })
        .await
    };
    let Err(problem) = changed.await else {
        return Ok(see_other(&format!("{AT}/{name}")));
    };
    let found = operations::clusters::show(&api, visit.authorized()?, name.clone());
    let Ok(StoredCluster { settings, .. }) = found.await else {
        return Err(problem);
    };
    let form = part.form(&name, &settings, submitted.get(&was("registry")));
    let page = ConsolePage {
        title: format!("{} of cluster {name}", part.title()),
        main: html! { (facts(&settings)) (registries(&visit, &name, &settings)) (form.show(&visit, &submitted)) },
        ..ConsolePage::default()
    };
    Ok(visit.rejected(&problem, page))
}

macro_rules! changes {
    ($($handler:ident: $part:ident),* $(,)?) => {$(
        pub(super) async fn $handler(
            State(api): State<Api>,
            visit: PageVisit,
            Path(name): Path<String>,
            Extension(submitted): Extension<SubmittedForm>,
        ) -> PageResult {
            change(ClusterPart::$part, api, visit, name, submitted).await
        }
    )*};
}

changes! {
    set_members: Members,
    set_limits: Limits,
    set_blocked: Blocked,
    set_registry: Registry,
    remove_registry: NoRegistry,
}

pub(super) async fn remove(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
    Extension(submitted): Extension<SubmittedForm>,
) -> PageResult {
    let change = ResourceChange::in_path(&visit.caller, &name, Some(submitted.number("version")?))?;
    operations::clusters::remove(&api, visit.authorized()?, change).await?;
    Ok(see_other(AT))
}
