//! What goes wrong in a run, and when.

use std::str::FromStr;
use std::time::Duration;

use darner_mirror_piece_planner::download::RequestEnd;
use darner_proto::id::Role;
use darner_proto::scheduler::{FailureKind, ReturnReason};

use crate::control_plane::SchedulerNumber;
use crate::node::SimDeparture;
use crate::queue::Time;
use crate::world::{SimEvent, World};
use crate::zones::SimZoneFault;

/// A scheduler or host is back this long after it ended.
pub(crate) const RESTART: Time = 1_000_000_000;
/// Hosts dial a scheduler again within this time.
const REDIAL: Time = 1_000_000_000;
/// Of several schedulers, the one that restarts.
const FIRST: SchedulerNumber = 0;
/// A reader notices that upstream is gone.
const READ_BREAKS: Time = 500_000_000;

/// A fault, as given with `--fault`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum SimFault {
    /// A share of the hosts falls silent, each at a random moment of a time.
    Die(f64, Duration, Duration),
    /// A share of the hosts exits.
    Leave(f64, Duration, Duration),
    /// A share has this part of the others' upload rate.
    Slow(f64, f64),
    /// A share sends wrong bytes for every piece.
    Liars(f64),
    /// A share announces all pieces but has none.
    Boasters(f64),
    /// A share has no room, and passes its layers through.
    Full(f64),
    /// The clients of a share read at this rate from windows.
    SlowClients(f64, u64),
    /// The scheduler restarts without memory.
    Scheduler(Duration),
    Seed(Duration),
    /// Upstream can no longer be reached.
    Upstream(Duration),
    /// Upstream sends nothing for a time.
    Pause(Duration, Duration),
    /// The seeds' way to upstream has this rate.
    Route(u64),
    Zone(SimZoneFault),
    /// A passing fault of a share of the hosts or, with `None`, of one that reads upstream. It
    /// begins at the given time.
    Node(SimNodeFault, Option<f64>, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum SimNodeFault {
    /// Its disk writes nothing for this long.
    Disk(Duration),
    /// Its process stands still for this long.
    Freeze(Duration),
    DiskFills,
    Restart,
}

impl SimFault {
    /// How long it lasts, if it passes.
    pub(crate) fn duration(&self) -> Duration {
        match *self {
            Self::Pause(from, to) => to.saturating_sub(from),
            Self::Node(SimNodeFault::Disk(lasts) | SimNodeFault::Freeze(lasts), ..) => lasts,
            _ => Duration::ZERO,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum SimFaultEvent {
    Host(u32, SimDeparture),
    Scheduler,
    SchedulerBack,
    Upstream,
    ReadsBreak,
    Pause(Duration),
    /// Without a host, it hits one that reads upstream.
    Node(SimNodeFault, Option<u32>),
    NodeBack(u32),
}

impl FromStr for SimFault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (what, when) = match text.split_once('@') {
            Some((what, when)) => (what, Some(when)),
            None => (text, None),
        };
        let (kind, how) = what.split_once('=').unwrap_or((what, ""));
        let share = || parse_share(how);
        let moment = || when.ok_or_else(|| format!("{kind} needs a time: {kind}@4s"));
        let span =
            || parse_span(when.ok_or_else(|| format!("{kind} needs a time: {kind}@4s..14s"))?);
        let hosts = || (!how.is_empty()).then(share).transpose();
        let fault = match kind {
            "die" | "leave" => {
                let (from, to) = parse_span(when.unwrap_or("0s..10s"))?;
                let fault = if kind == "die" {
                    Self::Die
                } else {
                    Self::Leave
                };
                fault(share()?, from, to)
            }
            "slow" => {
                let (share, factor) = how.split_once('*').unwrap_or((how, "0.5"));
                Self::Slow(parse_share(share)?, parse_factor(factor)?)
            }
            "slow-zone" => Self::Zone(SimZoneFault::Slow(parse_factor(how)?)),
            "zone" => Self::Zone(SimZoneFault::Die(parse_time(moment()?)?)),
            "liars" => Self::Liars(share()?),
            "boasters" => Self::Boasters(share()?),
            "full" if when.is_some() => Self::Node(
                SimNodeFault::DiskFills,
                Some(share()?),
                parse_time(moment()?)?,
            ),
            "full" => Self::Full(share()?),
            "slow-clients" => {
                let (share, rate) = how.split_once('*').unwrap_or((how, "1MB/s"));
                Self::SlowClients(parse_share(share)?, crate::scenario::parse_rate(rate)?)
            }
            "scheduler" => Self::Scheduler(parse_time(moment()?)?),
            "seed" => Self::Seed(parse_time(moment()?)?),
            "upstream" => Self::Upstream(parse_time(moment()?)?),
            "pause" => span().map(|(from, to)| Self::Pause(from, to))?,
            "route" => Self::Route(crate::scenario::parse_rate(how)?),
            "disk" | "freeze" => {
                let (from, to) = span()?;
                let fault = match kind {
                    "disk" => SimNodeFault::Disk,
                    _ => SimNodeFault::Freeze,
                };
                Self::Node(fault(to.saturating_sub(from)), hosts()?, from)
            }
            "restart" => Self::Node(SimNodeFault::Restart, hosts()?, parse_time(moment()?)?),
            _ => {
                return Err(format!(
                    "\"{kind}\" is none of die, leave, slow, slow-zone, zone, liars, boasters, full, slow-clients, scheduler, seed, upstream, pause, route, disk, freeze, restart"
                ));
            }
        };
        Ok(fault)
    }
}

fn parse_share(text: &str) -> Result<f64, String> {
    let percent = text.strip_suffix('%').and_then(|text| text.parse().ok());
    percent
        .filter(|percent: &f64| (0.0..=100.0).contains(percent))
        .map(|percent| percent / 100.0)
        .ok_or_else(|| format!("\"{text}\" is not a percentage such as 20%"))
}

fn parse_factor(text: &str) -> Result<f64, String> {
    let factor = text
        .parse()
        .ok()
        .filter(|part| (0.001..=1.0).contains(part));
    factor.ok_or_else(|| format!("\"{text}\" is not a factor from 0.001 to 1"))
}

fn parse_span(text: &str) -> Result<(Duration, Duration), String> {
    let (from, to) = text.split_once("..").unwrap_or((text, text));
    let (from, to) = (parse_time(from)?, parse_time(to)?);
    if from > to {
        return Err(format!("\"{text}\" ends before it begins"));
    }
    Ok((from, to))
}

/// `3s`, `500ms`, `10m`, `0.5ms`.
pub(crate) fn parse_time(text: &str) -> Result<Duration, String> {
    Ok(darner_service_settings::values::duration(text)?.for_flag())
}

impl World {
    pub(crate) fn fail(&mut self, failing: SimFaultEvent) {
        match failing {
            SimFaultEvent::Host(host, how) => self.host_fails(host, how),
            SimFaultEvent::Scheduler => {
                self.scheduler_stops(FIRST);
                self.queue
                    .after(RESTART, SimEvent::Fault(SimFaultEvent::SchedulerBack));
            }
            SimFaultEvent::SchedulerBack => {
                self.scheduler_starts(FIRST);
                for host in 0..self.upstream() {
                    let wait = self.plan.rng.below(REDIAL);
                    self.queue.after(wait, SimEvent::OpenSession(host, FIRST));
                }
            }
            SimFaultEvent::Upstream => {
                self.upstream_off = true;
                for route in self.routes() {
                    self.network.cut(route);
                }
                let breaks = SimEvent::Fault(SimFaultEvent::ReadsBreak);
                self.queue.after(READ_BREAKS, breaks);
            }
            SimFaultEvent::ReadsBreak => {
                for read in self.exchanges.reads() {
                    self.end_read(read, Err(ReturnReason::Unavailable));
                }
            }
            SimFaultEvent::Pause(lasts) => self.pause_upstream(lasts),
            SimFaultEvent::Node(fault, host) => {
                let host = host.or_else(|| self.some_reader());
                match (host.filter(|host| self.is_running(*host)), fault) {
                    (None, _) => {}
                    (Some(host), SimNodeFault::Disk(lasts)) => self.stall_disk(host, lasts),
                    (Some(host), SimNodeFault::Freeze(lasts)) => self.freeze(host, lasts),
                    (Some(host), SimNodeFault::DiskFills) => self.fill_disk(host),
                    (Some(host), SimNodeFault::Restart) => self.stop_for_restart(host),
                }
            }
            SimFaultEvent::NodeBack(host) => self.start_again(host),
        }
    }

    fn host_fails(&mut self, host: u32, how: SimDeparture) {
        let node = &mut self.nodes[host as usize];
        if node.gone.is_some() && !std::mem::take(&mut node.is_restarting) {
            return;
        }
        if node.finished.is_none() && !node.failed && self.is_measured(host) {
            self.counts.unfinished -= 1;
        }
        self.stop_process(host, how);
        if self.nodes[host as usize].host.role == Role::Seed {
            self.counts.seeds_lost += 1;
        }
    }

    pub(crate) fn stop_process(&mut self, host: u32, how: SimDeparture) {
        let node = &mut self.nodes[host as usize];
        node.gone = Some(how);
        let downloads = std::mem::take(&mut node.downloads);
        let own = downloads.values().flat_map(|one| &one.exchanges);
        for (_, exchange) in own {
            self.close(*exchange);
        }
        self.network.cut(host);
        if how == SimDeparture::Left {
            self.connections_close(host);
        }
    }

    /// Closes the host's connections, which its children and schedulers notice.
    fn connections_close(&mut self, host: u32) {
        for exchange in self.exchanges.from(host) {
            self.end_exchange(exchange, RequestEnd::Failed(FailureKind::Unreachable));
        }
        let offers = std::mem::take(&mut self.nodes[host as usize].offers);
        for (content, offer) in offers {
            for child in offer.children {
                let failure = Some(FailureKind::Unreachable);
                let ended = SimEvent::Ended(child.child, host, content, failure);
                self.queue.after(self.latency(host, child.child), ended);
            }
        }
        self.close_sessions(host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_faults_parse_and_invalid_ones_are_refused() {
        let second = Duration::from_secs(1);
        assert_eq!(
            "die=20%@0s..10s".parse(),
            Ok(SimFault::Die(0.2, Duration::ZERO, second * 10))
        );
        assert_eq!(
            "leave=5%@1s".parse(),
            Ok(SimFault::Leave(0.05, second, second))
        );
        assert_eq!("slow=5%*0.25".parse(), Ok(SimFault::Slow(0.05, 0.25)));
        assert_eq!("liars=20%".parse(), Ok(SimFault::Liars(0.2)));
        assert_eq!(
            "scheduler@500ms".parse(),
            Ok(SimFault::Scheduler(second / 2))
        );
        assert_eq!(
            "pause@1s..3s".parse(),
            Ok(SimFault::Pause(second, second * 3))
        );
        assert_eq!(
            "disk@1s..3s".parse(),
            Ok(SimFault::Node(SimNodeFault::Disk(second * 2), None, second))
        );
        assert_eq!(
            "restart=50%@1s".parse(),
            Ok(SimFault::Node(SimNodeFault::Restart, Some(0.5), second))
        );
        for bad in [
            "pause",
            "route=fast",
            "freeze=2@1s..2s",
            "",
            "die",
            "die=20",
            "die=120%",
            "die=5%@9s..1s",
            "slow=5%*2",
            "slow-zone=0",
            "zone",
            "seed",
            "seed@4",
            "flood=1%",
        ] {
            assert!(bad.parse::<SimFault>().is_err(), "{bad}");
        }
    }
}
