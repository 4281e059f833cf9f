//! The tests of the program `darner` as it is installed, in one program, which is linked once.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod docs;
mod doctor;
mod manual;
mod members;
mod node;
mod output;
mod password;
mod restart;
mod settings;
mod closed_output;
mod up;
