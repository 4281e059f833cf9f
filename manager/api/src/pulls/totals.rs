//! Sums over a period: the traffic that was saved, and the pulls that bypassed the mirror. Pure.
//!
//! Without Darner, every byte that a client gets leaves a registry and enters the client's zone.
//! The saving is that amount less what nodes did read, apart from preheats: a preheat that no
//! client has used would cancel what pulls have saved. [`TrafficSums::with_preheats`] decides the
//! saving.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use darner_proto_reports::pulls::{
    HOUR_MS, ProblemTotal, PullOutcome, PullProblem, SettingsPlace, TrafficTotal, display_name,
};
use serde::{Deserialize, Serialize};

use super::query::{DAY_HOURS, TotalsPeriod};
use super::views::{count_text, problem_text, size_text, utc_text};

/// Longer periods are divided into days.
const MAX_HOURLY_STEPS: u64 = 49;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TotalKind {
    Traffic,
    Bypass(PullProblem),
}

/// The traffic of a repository, or the bypassing pulls of a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedTotal {
    pub kind: TotalKind,
    /// Unix time in hours; 0 for the sum of a period.
    pub hour: u64,
    /// Empty for files, and for names beyond a limit.
    pub name: String,
    pub private: bool,
    pub sums: TrafficSums,
}

/// Traffic of layers and files, summed over nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TrafficSums {
    /// Clients' pulls that got bytes of a layer.
    pub pulls: u64,
    /// Bytes sent to clients.
    pub served_bytes: u64,
    /// Bytes read upstream, also by seeds and for preheats.
    pub upstream_bytes: u64,
    /// Bytes that nodes got from nodes in other zones.
    pub cross_zone_bytes: u64,
    /// Bytes that patches from a relay have saved. They are a part of `saved_bytes`.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub patched_bytes: u64,
    /// `served_bytes` less `upstream_bytes`, apart from `preheat_upstream_bytes`; negative if nodes read more than clients pulled.
    pub saved_bytes: i64,
    /// `saved_bytes` less `cross_zone_bytes`: how much less traffic entered zones.
    pub zone_saved_bytes: i64,
    /// Bytes that preheats and pins brought to nodes, seeds included.
    #[serde(default)]
    pub preheated_bytes: u64,
    /// The part of `upstream_bytes` that was read for them.
    #[serde(default)]
    pub preheat_upstream_bytes: u64,
}

/// The traffic that was saved in a period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Savings {
    /// The answer in one line, for people.
    pub summary: String,
    /// The start of the period, as Unix time in ms.
    pub since_ms: u64,
    /// Its end.
    pub until_ms: u64,
    /// All traffic.
    pub total: TrafficSums,
    /// The repositories that saved most, the best first.
    pub items: Vec<RepositorySavings>,
    /// The rest of `total`: files, and repositories that are not listed.
    pub others: TrafficSums,
    /// The length of a step: an hour or a day.
    pub step_ms: u64,
    /// `total` over time, the earliest first.
    pub steps: Vec<SavingsStep>,
}

/// The traffic of all tags of an image, or of a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RepositorySavings {
    /// `registry/repository`, or `hf://…` for a model.
    pub name: String,
    /// True unless it is known to be public.
    pub private: bool,
    #[serde(flatten)]
    pub sums: TrafficSums,
}

/// The traffic of an hour or a day, as far as that is in the period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SavingsStep {
    /// Its start, as Unix time in ms.
    pub start_ms: u64,
    #[serde(flatten)]
    pub sums: TrafficSums,
}

/// The pulls that mirrors left to registries in a period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct BypassList {
    /// The answer in one line, for people.
    pub summary: String,
    /// The number of all such pulls.
    pub pulls: u64,
    /// The most frequent first.
    pub items: Vec<RegistryBypass>,
}

/// The pulls from one registry that bypassed the mirror for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RegistryBypass {
    /// Null for the registries beyond the limit of names.
    pub registry: Option<String>,
    /// The reason.
    pub problem: PullProblem,
    /// The reason in words.
    pub why: String,
    /// The number of pulls.
    pub pulls: u64,
    /// The change after which mirrors would serve them; null if there is none. Lines after the first can be pasted.
    pub remedy: Option<String>,
}

impl TotalKind {
    pub fn bypasses() -> Vec<Self> {
        PullProblem::ALL
            .iter()
            .copied()
            .filter_map(Self::of_problem)
            .collect()
    }

    fn of_problem(problem: PullProblem) -> Option<Self> {
        (problem.outcome() == PullOutcome::Bypassed).then_some(Self::Bypass(problem))
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Traffic => "traffic",
            Self::Bypass(problem) => problem.as_str(),
        }
    }
}

impl NamedTotal {
    pub fn of_traffic(total: &TrafficTotal) -> Self {
        let name = total
            .repository
            .as_ref()
            .map(|it| display_name(it, None, None));
        let fetched = total.fetched;
        Self {
            kind: TotalKind::Traffic,
            hour: total.hour,
            name: name.unwrap_or_default(),
            private: total.private,
            sums: TrafficSums::new([
                total.pulls,
                total.served.total(),
                fetched.registry,
                fetched.across_zones(),
                fetched.patch,
            ])
            .with_preheats(total.preheated.total(), total.preheated.registry),
        }
    }

    /// `None` if the problem is no bypass.
    pub fn of_problem(total: &ProblemTotal) -> Option<Self> {
        let name = total.registry.as_ref().map(ToString::to_string);
        Some(Self {
            kind: TotalKind::of_problem(total.problem)?,
            hour: total.hour,
            name: name.unwrap_or_default(),
            private: false,
            sums: TrafficSums::new([total.pulls, 0, 0, 0, 0]),
        })
    }
}

/// Sums the totals of each kind and name for which `bucket` gives the same hour.
pub fn summed(totals: &[NamedTotal], bucket: impl Fn(u64) -> u64) -> Vec<NamedTotal> {
    let mut sums = BTreeMap::new();
    for total in totals {
        let hour = bucket(total.hour);
        sums.entry((total.kind, hour, &total.name))
            .and_modify(|sum: &mut NamedTotal| {
                sum.sums = sum.sums.plus(total.sums);
                // A node that only passes layers on may not know that they are public.
                sum.private &= total.private;
            })
            .or_insert_with(|| NamedTotal {
                hour,
                ..total.clone()
            });
    }
    sums.into_values().collect()
}

impl TrafficSums {
    pub fn new(
        [
            pulls,
            served_bytes,
            upstream_bytes,
            cross_zone_bytes,
            patched_bytes,
        ]: [u64; 5],
    ) -> Self {
        Self {
            pulls,
            served_bytes,
            upstream_bytes,
            cross_zone_bytes,
            patched_bytes,
            ..Self::default()
        }
        .with_preheats(0, 0)
    }

    /// Sets the preheats and the saving. A pull of preheated content is a cache hit.
    pub fn with_preheats(self, preheated_bytes: u64, preheat_upstream_bytes: u64) -> Self {
        let saved_bytes = 0_i64
            .saturating_add_unsigned(self.served_bytes)
            .saturating_sub_unsigned(self.upstream_bytes.saturating_sub(preheat_upstream_bytes));
        Self {
            saved_bytes,
            zone_saved_bytes: saved_bytes.saturating_sub_unsigned(self.cross_zone_bytes),
            preheated_bytes,
            preheat_upstream_bytes,
            ..self
        }
    }

    /// The sums without what was read upstream for preheats. The saving is the same.
    pub fn without_preheats(self) -> Self {
        self.minus(Self::of_bytes(0, self.preheat_upstream_bytes))
            .with_preheats(0, 0)
    }

    /// What preheats did, as the rest of a sentence about them; `None` if there were none.
    pub fn preheats_text(self) -> Option<String> {
        let (brought, read) = (
            size_text(self.preheated_bytes),
            size_text(self.preheat_upstream_bytes),
        );
        (self.preheated_bytes > 0)
            .then(|| format!("brought {brought} to nodes and read {read} from registries"))
    }

    /// Sums without pulls and zones.
    pub fn of_bytes(served_bytes: u64, upstream_bytes: u64) -> Self {
        Self::new([0, served_bytes, upstream_bytes, 0, 0])
    }

    /// The saving, or 0 if it is negative.
    pub fn saved_or_zero(self) -> u64 {
        self.saved_bytes.try_into().unwrap_or(0)
    }

    /// The saved part of what clients got, 0 to 1; `None` if they got nothing.
    #[allow(clippy::cast_precision_loss, reason = "a ratio for people")]
    pub fn hit_ratio(self) -> Option<f64> {
        (self.served_bytes > 0).then(|| self.saved_or_zero() as f64 / self.served_bytes as f64)
    }

    /// What [`Self::new`] takes.
    pub fn counts(self) -> [u64; 5] {
        [
            self.pulls,
            self.served_bytes,
            self.upstream_bytes,
            self.cross_zone_bytes,
            self.patched_bytes,
        ]
    }

    pub fn plus(self, other: Self) -> Self {
        self.combined(other, u64::saturating_add)
    }

    fn minus(self, other: Self) -> Self {
        self.combined(other, u64::saturating_sub)
    }

    fn combined(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        let (own, others) = (self.counts(), other.counts());
        Self::new(std::array::from_fn(|at| combine(own[at], others[at]))).with_preheats(
            combine(self.preheated_bytes, other.preheated_bytes),
            combine(self.preheat_upstream_bytes, other.preheat_upstream_bytes),
        )
    }
}

impl TotalsPeriod {
    fn includes(self, total: &NamedTotal) -> bool {
        (self.first_hour..self.end_hour).contains(&total.hour)
    }

    pub(super) fn text(self) -> String {
        let since = utc_text(self.first_hour * HOUR_MS);
        if self.is_open {
            format!("since {since} UTC")
        } else {
            format!("from {since} to {} UTC", utc_text(self.end_hour * HOUR_MS))
        }
    }
}

impl Savings {
    /// The savings by the totals of a single node.
    pub fn of_node(period: TotalsPeriod, traffic: &[TrafficTotal], limit: usize) -> Self {
        let totals = traffic.iter().map(NamedTotal::of_traffic);
        let totals: Vec<_> = totals.filter(|total| period.includes(total)).collect();
        Self::new(period, &totals, summed(&totals, |_| 0), limit)
    }

    /// `by_hour` has all traffic of the period; `by_name` may lack names.
    pub fn new(
        period: TotalsPeriod,
        by_hour: &[NamedTotal],
        mut by_name: Vec<NamedTotal>,
        limit: usize,
    ) -> Self {
        let is_short = period.end_hour - period.first_hour <= MAX_HOURLY_STEPS;
        let step = if is_short {
            period.unit_hours
        } else {
            DAY_HOURS
        };
        let numbers = period.first_hour / step..period.end_hour.div_ceil(step);
        let steps = numbers.map(|number| SavingsStep {
            start_ms: number * step * HOUR_MS,
            sums: sum(by_hour.iter().filter(|total| total.hour / step == number)),
        });
        by_name.retain(|total| !total.name.is_empty());
        by_name.sort_by_cached_key(|total| (Reverse(total.sums.saved_bytes), total.name.clone()));
        by_name.truncate(limit);
        let total = sum(by_hour);
        let others = total.minus(sum(&by_name));
        let items = by_name.into_iter().map(|total| RepositorySavings {
            name: total.name,
            private: total.private,
            sums: total.sums,
        });
        Self {
            summary: savings_text(total, &period.text()),
            since_ms: period.first_hour * HOUR_MS,
            until_ms: period.end_hour * HOUR_MS,
            total,
            items: items.collect(),
            others,
            step_ms: step * HOUR_MS,
            steps: steps.collect(),
        }
    }
}

fn sum<'a>(totals: impl IntoIterator<Item = &'a NamedTotal>) -> TrafficSums {
    let sums = totals.into_iter().map(|total| total.sums);
    sums.fold(TrafficSums::default(), TrafficSums::plus)
}

fn savings_text(total: TrafficSums, period: &str) -> String {
    let pulls = total.without_preheats();
    match total.preheats_text() {
        None => pulls_text(pulls, period),
        Some(preheats) if pulls.served_bytes == 0 && pulls.upstream_bytes == 0 => {
            format!("Preheats {preheats} {period}. No client has pulled in that time.")
        }
        Some(preheats) => format!(
            "{} Apart from that, preheats {preheats}.",
            pulls_text(pulls, period)
        ),
    }
}

fn pulls_text(total: TrafficSums, period: &str) -> String {
    let (served, upstream) = (
        size_text(total.served_bytes),
        size_text(total.upstream_bytes),
    );
    let saved = match (total.saved_or_zero(), total.hit_ratio()) {
        (saved @ 1.., Some(ratio)) => format!("{} ({:.1} %)", size_text(saved), ratio * 100.0),
        _ => "nothing".to_owned(),
    };
    // Not set off against the saving: a cloud may bill these bytes, and not those from its own
    // registry.
    let zones = match total.cross_zone_bytes {
        0 => String::new(),
        crossed => format!("; {} crossed zones between nodes", size_text(crossed)),
    };
    let patches = match total.patched_bytes {
        0 => String::new(),
        patched => format!("; patches saved {}", size_text(patched)),
    };
    format!(
        "Saved {saved} {period}: clients got {served}, mirrors read {upstream} from registries{patches}{zones}."
    )
}

impl BypassList {
    /// A sentence to append to the summary of savings, whose sums lack these pulls; empty if there are none.
    pub fn note_for_savings(&self) -> String {
        match self.pulls {
            0 => String::new(),
            _ => format!(" Not counted: {}", self.summary),
        }
    }

    /// The bypasses by the totals of a single node.
    pub fn of_node(
        period: TotalsPeriod,
        problems: &[ProblemTotal],
        limit: usize,
        place: SettingsPlace,
    ) -> Self {
        let totals = problems.iter().filter_map(NamedTotal::of_problem);
        let totals: Vec<_> = totals.filter(|total| period.includes(total)).collect();
        Self::new(period, summed(&totals, |_| 0), limit, place)
    }

    pub fn new(
        period: TotalsPeriod,
        mut by_name: Vec<NamedTotal>,
        limit: usize,
        place: SettingsPlace,
    ) -> Self {
        let pulls = sum(&by_name).pulls;
        by_name.sort_by_cached_key(|total| {
            (Reverse(total.sums.pulls), total.name.clone(), total.kind)
        });
        let items = by_name
            .into_iter()
            .filter_map(|total| RegistryBypass::of(total, place));
        let items: Vec<_> = items.take(limit).collect();
        let most = items.iter().find_map(|item| {
            let part = if item.pulls < pulls {
                format!(" {} of them", item.pulls)
            } else {
                String::new()
            };
            Some(format!(
                ",{part} to {}: {}",
                item.registry.as_ref()?,
                item.why
            ))
        });
        let summary = match pulls {
            0 => format!(
                "No pull that reached a mirror bypassed it {}.",
                period.text()
            ),
            _ => format!(
                "{} bypassed the mirror {}{}.",
                count_text(pulls, "pull"),
                period.text(),
                most.unwrap_or_default()
            ),
        };
        Self {
            summary,
            pulls,
            items,
        }
    }
}

impl RegistryBypass {
    fn of(total: NamedTotal, place: SettingsPlace) -> Option<Self> {
        let TotalKind::Bypass(problem) = total.kind else {
            return None;
        };
        let registry = Some(total.name).filter(|name| !name.is_empty());
        Some(Self {
            remedy: registry
                .as_ref()
                .and_then(|name| problem.remedy(name, place))
                .map(|remedy| remedy.to_string()),
            registry,
            problem,
            why: problem_text(problem).to_owned(),
            pulls: total.sums.pulls,
        })
    }
}
