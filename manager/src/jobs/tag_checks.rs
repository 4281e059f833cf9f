//! Has a node ask a registry what a tag resolves to now. The manager itself contacts no registry.
//!
//! One mirror and one seed are asked at a time, since either may be the only one with credentials
//! or with a way to the registry.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::{HostId, Role};
use darner_proto::oci::ImageName;
use darner_proto_reports::preheat::{Order, OrderId, OrderOutcome, OrderReport, OrderTarget};
use darner_service::clock::now_ms;
use tokio::sync::oneshot;

use super::Jobs;
use super::board::SILENT_MS;
use crate::membership::MemberKey;
use crate::random;

/// Starts the job in the ids of these orders.
pub(super) const ID_PREFIX: &str = "tag";
/// Checks at a time.
pub const MAX_TAG_CHECKS: usize = 64;
/// A keep-alive to hand out the order, the node's own wait for the registry, and its report.
const TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TagMeaning {
    Digest(Digest),
    NoSuchTag,
    /// No node can ask for the private tag, and its latest pull has got this digest.
    LatestPull(Digest),
    /// With the reason.
    Unknown(String),
}

#[derive(Debug, Default)]
pub(super) struct TagChecks {
    open: BTreeMap<String, TagCheck>,
    /// When a node of each role last contacted this manager, Unix time in ms.
    heard_ms: HashMap<Role, u64>,
}

#[derive(Debug)]
struct TagCheck {
    image: ImageName,
    /// The roles that have not failed yet, each with the node that has the order.
    asked: HashMap<Role, Option<HostId>>,
    answer: oneshot::Sender<TagMeaning>,
}

impl TagChecks {
    pub(super) fn heard(&mut self, now: u64, role: Role) {
        if role != Role::Scheduler {
            self.heard_ms.insert(role, now);
        }
    }

    fn begin(
        &mut self,
        now: u64,
        image: ImageName,
    ) -> Result<oneshot::Receiver<TagMeaning>, &'static str> {
        self.open.retain(|_, check| !check.answer.is_closed());
        let present = self
            .heard_ms
            .iter()
            .filter(|(_, heard)| now.saturating_sub(**heard) < SILENT_MS);
        let asked: HashMap<_, _> = present.map(|(role, _)| (*role, None)).collect();
        if asked.is_empty() {
            return Err("no node reports to this manager");
        }
        if self.open.len() >= MAX_TAG_CHECKS {
            return Err("too many other tags are being checked");
        }
        let (answer, receiver) = oneshot::channel();
        let id = format!("{ID_PREFIX}{}", random::hexadecimal::<8>());
        self.open.insert(
            id,
            TagCheck {
                image,
                asked,
                answer,
            },
        );
        Ok(receiver)
    }

    /// Takes a node's reports, and returns its orders: at most `room`.
    pub(super) fn keep_alive(
        &mut self,
        now: u64,
        key: &MemberKey,
        reports: &[OrderReport],
        room: usize,
    ) -> Vec<Order> {
        self.heard(now, key.role);
        let mut orders = Vec::new();
        for (id, mut check) in std::mem::take(&mut self.open) {
            let report = reports.iter().find(|report| report.id.job == id);
            if let Some(meaning) = check.keep_alive(key, report, orders.len() < room) {
                // The request may have timed out.
                let _ = check.answer.send(meaning);
            } else if !check.answer.is_closed() {
                if check.is_with(key) {
                    orders.push(check.order(&id));
                }
                self.open.insert(id, check);
            }
        }
        orders
    }
}

impl TagCheck {
    fn is_with(&self, key: &MemberKey) -> bool {
        self.asked
            .get(&key.role)
            .is_some_and(|node| node.as_ref() == Some(&key.id))
    }

    /// Returns the answer once there is one.
    fn keep_alive(
        &mut self,
        key: &MemberKey,
        report: Option<&OrderReport>,
        has_room: bool,
    ) -> Option<TagMeaning> {
        if !self.is_with(key) {
            if let Some(node @ None) = self.asked.get_mut(&key.role).filter(|_| has_room) {
                *node = Some(key.id.clone());
            }
            return None;
        }
        let Some(report) = report else {
            // This node has not taken the order, so the next node gets it.
            self.asked.insert(key.role, None);
            return None;
        };
        match &report.outcome {
            OrderOutcome::Running => None,
            OrderOutcome::Done => Some(
                report
                    .progress
                    .manifest
                    .map_or(TagMeaning::NoSuchTag, TagMeaning::Digest),
            ),
            OrderOutcome::Failed { why, .. } => {
                self.asked.remove(&key.role);
                self.asked
                    .is_empty()
                    .then(|| TagMeaning::Unknown(format!("{} reports: {why}", key.id)))
            }
        }
    }

    fn order(&self, id: &str) -> Order {
        Order {
            id: OrderId {
                job: id.to_owned(),
                image: 0,
                attempt: 1,
            },
            target: OrderTarget::TagCheck(self.image.clone()),
            bytes_per_second: None,
            unpack: false,
            // Viewers can have tags checked too.
            by_operator: false,
            since_ms: None,
        }
    }
}

impl Jobs {
    /// What the registry says that the tag of `image` means, in a request that begins after this
    /// call.
    pub async fn check_tag(&self, image: ImageName) -> TagMeaning {
        let begun = self.shared.tag_checks.lock().begin(now_ms(), image);
        let why = match begun {
            Ok(answer) => match tokio::time::timeout(TIMEOUT, answer).await {
                Ok(Ok(meaning)) => return meaning,
                _ => "no node has answered in time",
            },
            Err(why) => why,
        };
        TagMeaning::Unknown(why.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::preheat::OrderProgress;

    use super::*;

    fn key(role: Role, id: &str) -> MemberKey {
        MemberKey {
            role,
            id: id.parse().unwrap(),
        }
    }

    fn report(
        orders: &[Order],
        manifest: Option<Digest>,
        outcome: OrderOutcome,
    ) -> [OrderReport; 1] {
        let progress = OrderProgress {
            manifest,
            ..OrderProgress::default()
        };
        [OrderReport {
            id: orders[0].id.clone(),
            progress,
            outcome,
        }]
    }

    #[test]
    fn a_tag_is_checked_by_one_node_of_each_role_until_one_knows_it() {
        let [old, new] = ["old", "new"].map(|id| key(Role::Mirror, id));
        let (seed, digest) = (key(Role::Seed, "seed"), Digest::sha256(b"a"));
        let mut checks = TagChecks::default();
        let image = || "r.test/a:b".parse().unwrap();
        assert!(checks.begin(0, image()).is_err());
        checks.heard(0, Role::Mirror);
        checks.heard(0, Role::Seed);
        let mut answer = checks.begin(0, image()).unwrap();

        assert_eq!(checks.keep_alive(1, &old, &[], 8).len(), 1);
        assert_eq!(checks.keep_alive(1, &new, &[], 8), []);
        assert_eq!(checks.keep_alive(2, &old, &[], 8), []);
        assert_eq!(checks.keep_alive(2, &new, &[], 0), []);
        let orders = checks.keep_alive(3, &new, &[], 8);
        let failed = OrderOutcome::Failed {
            why: "no credentials".to_owned(),
            permanent: true,
        };
        assert_eq!(
            checks.keep_alive(4, &new, &report(&orders, None, failed), 8),
            []
        );
        assert!(answer.try_recv().is_err());

        let orders = checks.keep_alive(5, &seed, &[], 8);
        checks.keep_alive(
            6,
            &seed,
            &report(&orders, Some(digest), OrderOutcome::Done),
            8,
        );
        assert_eq!(answer.try_recv(), Ok(TagMeaning::Digest(digest)));
        assert!(checks.open.is_empty());
    }
}
