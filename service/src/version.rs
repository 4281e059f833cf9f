//! The version of the running program, and the commit that it was built from.

use std::sync::OnceLock;

pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// The program calls this first. The text is empty if the build did not know its commit.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied().filter(|commit| !commit.is_empty())
}

/// Such as `0.7.0+1a2b3c4d`: one word, so that it fits a column, and a valid semantic version.
pub fn full() -> String {
    match commit() {
        Some(commit) => format!("{NUMBER}+{commit}"),
        None => NUMBER.to_owned(),
    }
}
