//! The commands, metrics, records and traces of a node.

mod commands;
mod operator_interfaces;
mod pull_records;
mod traces;
