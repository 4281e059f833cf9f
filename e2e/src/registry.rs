//! Registries. There are two implementations: the mock of `darner_mock`, and the real one in [`distribution`].
//!
//! | a test of | takes |
//! |---|---|
//! | anything else | [`upstream`], which counts requests and injects faults |
//! | responses that deviate from the specification | [`quirks`] |
//! | responses that depend on the client and on earlier pushes | [`comparison`], whose pure state also predicts the direct pull |
//! | real tokens, TLS and HTTP/2 | [`distribution`] with [`tokens`], [`nginx`] or [`strict`] |

pub mod comparison;
pub mod distribution;
pub mod nginx;
pub mod quirks;
pub mod strict;
pub mod tokens;
pub mod upstream;
