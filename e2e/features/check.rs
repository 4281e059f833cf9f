//! Checks that this package turns on the same features of dependencies as the whole workspace.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};

/// Each outside package with its features.
fn features(selection: &str) -> Result<BTreeSet<String>> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"]);
    let output = tree.arg(selection).output()?;
    ensure!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout)?;
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)"));
    let outside = lines.filter(|line| !line.is_empty() && !line.starts_with("darner"));
    Ok(outside.map(str::to_owned).collect())
}

#[test]
fn a_single_crate_beside_this_package_gets_the_features_of_the_workspace() -> Result<()> {
    let (all, own) = (
        features("--workspace")?,
        features("--package=darner-features")?,
    );
    let missing = Vec::from_iter(all.difference(&own));
    ensure!(
        all.len() > 100 && missing.is_empty(),
        "add the test dependencies that need these to e2e/features/Cargo.toml: {missing:?}"
    );
    Ok(())
}
