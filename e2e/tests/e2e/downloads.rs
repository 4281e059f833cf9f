//! Files, objects and models, and the forward proxy.

mod file_loss;
mod file_sets;
mod files;
mod large_files;
mod models;
mod nonstandard_servers;
mod objects;
mod proxy;
mod proxy_programs;
