//! What a node keeps on its disk.

mod capacity;
mod closed_network;
mod crash;
mod disk_full;
mod import_histories;
mod imports;
mod runtime_content;
mod scrub;
mod self_repair;
mod small_store;
mod wrong_bytes;
