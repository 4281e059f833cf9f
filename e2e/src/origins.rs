//! Servers of files and models.

pub mod hub;
pub mod objects;
pub mod web;
