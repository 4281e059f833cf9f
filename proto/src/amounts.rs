//! Bytes by source, and time by what was waited for.

use std::ops::{AddAssign, Index, IndexMut};

use crate::wire;

/// Larger numbers are lowered to this: 128 TiB, or the year 6429 in ms. Databases and JSON can hold their sums.
pub const MAX_NUMBER: u64 = 1 << 47;

/// An enum with one name for each variant, which JSON, logs and metrics share.
#[macro_export]
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:tt,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }
    };
}

/// An enum of keys, and a struct with a number for each key. Sums saturate.
macro_rules! amounts {
    ($(#[$doc:meta])* $name:ident by $key:ident { $($(#[$field_doc:meta])* $field:ident: $variant:ident = $text:tt $([$attribute:meta])?,)* }) => {
        named_enum! { $key { $($(#[$field_doc])* $variant = $text,)* } }

        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        pub struct $name {
            $($(#[$field_doc])* $(#[$attribute])? pub $field: u64,)*
        }

        impl $name {
            pub fn of(key: $key, amount: u64) -> Self {
                let mut amounts = Self::default();
                amounts[key] = amount;
                amounts
            }

            pub fn total(&self) -> u64 {
                0_u64$(.saturating_add(self.$field))*
            }

            /// The key with the largest amount; `None` if all are zero.
            pub fn largest(&self) -> Option<$key> {
                let keys = $key::ALL.iter().rev().copied();
                keys.filter(|key| self[*key] > 0).max_by_key(|key| self[*key])
            }

            /// What was added since `earlier`.
            pub fn since(&self, earlier: &Self) -> Self {
                Self { $($field: self.$field.saturating_sub(earlier.$field),)* }
            }

            /// The same proportions with exactly this total; zero stays zero.
            pub fn scaled_to(&self, total: u64) -> Self {
                let Some(largest) = self.largest() else {
                    return *self;
                };
                let sum: u128 = [$(u128::from(self.$field)),*].iter().sum();
                let share = |amount: u64| (u128::from(amount) * u128::from(total) / sum) as u64;
                let mut scaled = Self { $($field: share(self.$field),)* };
                let rest = total - scaled.total();
                scaled[largest] += rest;
                scaled
            }
        }

        impl Index<$key> for $name {
            type Output = u64;

            fn index(&self, key: $key) -> &u64 {
                match key { $($key::$variant => &self.$field,)* }
            }
        }

        impl IndexMut<$key> for $name {
            fn index_mut(&mut self, key: $key) -> &mut u64 {
                match key { $($key::$variant => &mut self.$field,)* }
            }
        }

        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                $(self.$field = self.$field.saturating_add(other.$field);)*
            }
        }

        impl From<$name> for Option<wire::$name> {
            fn from(amounts: $name) -> Self {
                Some(wire::$name { $($field: amounts.$field,)* })
            }
        }

        impl From<Option<wire::$name>> for $name {
            fn from(amounts: Option<wire::$name>) -> Self {
                let amounts = amounts.unwrap_or_default();
                Self { $($field: amounts.$field.min(MAX_NUMBER),)* }
            }
        }
    };
}

amounts! {
    /// Bytes by source. A node is in another zone only if both nodes have a zone.
    SourceBytes by ByteSource {
        /// The node held them before the pull.
        store: Store = "store",
        /// From mirrors in the node's zone.
        same_zone: SameZone = "same_zone",
        /// From mirrors in other zones.
        other_zone: OtherZone = "other_zone",
        /// From seeds in the node's zone.
        seed: Seed = "seed",
        /// From seeds in other zones.
        seed_other_zone: SeedOtherZone = "seed_other_zone",
        /// The node read them upstream, or from its relay.
        registry: Registry = "registry",
        /// The node rebuilt them from an earlier layer, so a relay's patch has saved them.
        patch: Patch = "patch" [serde(default)],
    }
}

amounts! {
    /// Time by what was waited for.
    WaitTimes by WaitCause {
        /// The registry, whichever node read it.
        registry: Registry = "registry",
        /// A limit on bandwidth or requests, at this node or at one that it downloaded from.
        limit: Limit = "limit",
        /// Other nodes, or the network between them.
        peer: Peer = "peer",
        /// Writing, reading and verifying on this node.
        disk: Disk = "disk",
        /// The client: to take bytes that were ready, or to send its next request.
        client: Client = "client",
        /// CPU time on this node, which other processes or a CPU limit withheld from the mirror.
        cpu: Cpu = "cpu" [serde(default)],
    }
}

impl SourceBytes {
    /// Bytes from nodes in other zones.
    pub fn across_zones(&self) -> u64 {
        self.other_zone.saturating_add(self.seed_other_zone)
    }
}
