//! Problems of a host that still works. Each keep-alive carries all of them (`manager.proto`).

use darner_proto::wire;

/// As many as fit a keep-alive beside its reports and figures.
const MAX_SHORTCOMINGS: usize = 4;
/// Longer names of parts are cut.
const MAX_PART: usize = 16;
/// Longer reasons are cut.
const MAX_REASON: usize = 300;

/// The note that a node cannot use fast unpacking. One value turns that on for all node pools.
pub const UNPACK_UNSUITABLE: &str = "unpack_node";
/// The note that fast unpacking mostly gives up for lack of CPU time.
pub const UNPACK_CPU: &str = "unpack_cpu";

/// A degraded part of a host, or a note about it: the host still serves.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shortcoming {
    /// The degraded part of the process, such as `runtime`.
    pub part: String,
    /// What is missing, and what to do about it.
    pub reason: String,
}

/// Whether what `part` reports is only a note. A busy node is often short of CPU time, and its
/// pulls still succeed.
pub fn is_note(part: &str) -> bool {
    ["cpu", UNPACK_UNSUITABLE, UNPACK_CPU].contains(&part)
}

pub fn to_wire(shortcomings: Vec<Shortcoming>) -> Vec<wire::Shortcoming> {
    let all = shortcomings.into_iter().take(MAX_SHORTCOMINGS);
    all.map(|Shortcoming { part, reason }| wire::Shortcoming {
        part: truncated(&part, MAX_PART),
        reason: truncated(&reason, MAX_REASON),
    })
    .collect()
}

/// Ignores items above the limits.
pub fn from_wire(shortcomings: Vec<wire::Shortcoming>) -> Vec<Shortcoming> {
    let all = shortcomings.into_iter().take(MAX_SHORTCOMINGS);
    all.map(|wire::Shortcoming { part, reason }| Shortcoming {
        part: truncated(&part, MAX_PART),
        reason: truncated(&reason, MAX_REASON),
    })
    .collect()
}

fn truncated(text: &str, bytes: usize) -> String {
    text[..text.floor_char_boundary(bytes)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortcomings_survive_the_wire_and_have_a_bound() {
        let one = |reason: &str| Shortcoming {
            part: "runtime".to_owned(),
            reason: reason.to_owned(),
        };
        let few = vec![one("no hosts.toml"), one("another")];
        assert_eq!(from_wire(to_wire(few.clone())), few);
        let many = vec![one(&"é".repeat(MAX_REASON)); 100];
        for count in [to_wire(many.clone()).len(), from_wire(to_wire(many)).len()] {
            assert_eq!(count, MAX_SHORTCOMINGS);
        }
    }
}
