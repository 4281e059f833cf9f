//! Which client and which node gets what.

mod blocks;
mod canaries;
mod identity;
mod open_in_outage;
mod open_repositories;
mod pods;
mod private;
mod private_members;
mod private_nodes;
mod private_outage;
mod private_strangers;
mod tenants;
mod without_certificate;
