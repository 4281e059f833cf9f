//! Members of a cluster that a test plays itself.

pub mod blob_key;
pub mod hostile;
pub mod lookup;
pub mod simulated_node;
pub mod test_member;
