//! Tells the program which commit it is built from. Only this crate learns it, so a new commit
//! rebuilds no other.

#![allow(
    clippy::disallowed_methods,
    reason = "a build script has no settings but its environment"
)]

use std::path::Path;
use std::process::Command;

/// Names the commit for a build outside a checkout, such as in a container.
const VARIABLE: &str = "DARNER_BUILD_REVISION";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let given = std::env::var(VARIABLE).ok().filter(|it| !it.is_empty());
    let commit = given.or_else(checked_out).unwrap_or_default();
    println!("cargo::rustc-env=DARNER_COMMIT={commit}");
}

fn checked_out() -> Option<String> {
    // Unpacked sources may lie inside the checkout of another project.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // The second file changes with each commit.
    for name in ["HEAD", "logs/HEAD"] {
        let file = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&file).exists() {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
