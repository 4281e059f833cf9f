//! The tests of the program `darner` as it is installed, in one program, which is linked once.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod closed_output;
mod docs;
mod doctor;
mod manual;
mod members;
mod node;
mod output;
mod password;
mod proxy;
mod restart;
mod settings;
mod terminal;
mod up;
