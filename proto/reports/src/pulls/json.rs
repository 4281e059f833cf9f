//! The id of a pull as text, also in JSON.

use std::fmt;
use std::str::FromStr;

use darner_proto::invalid::Invalid;

use super::PullId;

darner_proto::as_string!(PullId, PullId::from_str);

impl fmt::Display for PullId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}

impl FromStr for PullId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let id = u64::from_str_radix(text, 16).ok().map(Self::new);
        id.filter(|id| id.to_string() == text)
            .ok_or_else(|| Invalid::new("id of a pull", "is not twelve hexadecimal digits"))
    }
}
