//! Darner's commands, as an operator runs them.

pub mod file_commands;
pub mod operator;
pub mod preheating;
