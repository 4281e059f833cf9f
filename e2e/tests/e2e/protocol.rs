//! What clients of the registry front end get.

mod clients;
mod first_byte;
mod lazy_ranges;
mod logins;
mod oci_documents;
mod partial_pulls;
mod responses;
mod semantics;
mod up_with_containerd;
