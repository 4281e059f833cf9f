//! Carries out the manager's orders (rules and preheating), and reports counters to the manager.

pub(crate) mod figures;
pub(crate) mod holdings;
pub(crate) mod preheat;
pub(crate) mod removal;
pub(crate) mod rules;
