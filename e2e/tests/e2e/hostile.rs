//! Clients, nodes and registries that misbehave.

mod bad_input;
mod hash_states;
mod hostile_clients;
mod hostile_members;
mod hostile_peers;
mod hostile_upstream;
mod idle_connections;
mod proxy_refused;
