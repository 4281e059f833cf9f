//! Registries. `darner_mock` has the mock, and [`distribution`] and [`gitea`] start real ones.
//!
//! | a test of | takes |
//! |---|---|
//! | anything else | [`upstream`], which counts requests and injects faults |
//! | responses that deviate from the specification | [`quirks`] |
//! | responses that depend on the client and on earlier pushes | [`comparison`], whose pure state also predicts the direct pull |
//! | real tokens, TLS and HTTP/2 | [`distribution`] with [`tokens`], [`nginx`] or [`strict`] |
//! | a real registry with accounts and a database | [`gitea`] |

pub mod comparison;
pub mod distribution;
pub mod gitea;
pub mod nginx;
pub mod quirks;
pub mod strict;
pub mod tokens;
pub mod upstream;
