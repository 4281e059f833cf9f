//! Registries of every kind, and the ways to them.

mod clouds;
mod comparison;
mod environments;
mod explained_outages;
mod gitea;
mod harbor;
mod held_tags;
mod networks;
mod plain_reads;
mod quirks;
mod registry_decides;
mod scarcity;
mod strict_upstream;
mod upstream_off;
mod upstreams;
