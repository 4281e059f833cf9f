//! `darner get`, `darner put` and their results.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result};
use darner_proto::digest::Digest;

use crate::darner::{self, Darner};
use crate::process;

/// `darner get` through a node.
pub fn get(node: &Darner, what: &str, output: &Path) -> Result<Command> {
    let mut command = darner::command()?;
    command.arg("get").arg(what).arg("-o").arg(output);
    command.arg("--via").arg(node.url("registry")?);
    Ok(command)
}

/// `darner put` through a node. Succeeds whatever the exit status is.
pub async fn put(node: &Darner, file: &Path, flags: &[&str]) -> Result<Output> {
    let mut put = darner::command()?;
    put.arg("put").arg(file).args(flags);
    put.arg("--via").arg(node.url("registry")?);
    process::finish(put).await
}

/// The trimmed standard output of a command.
pub fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

pub fn digest_of(path: &Path) -> Result<Digest> {
    let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
    Ok(Digest::sha256(&bytes))
}

/// The digest of every file below a directory, by its relative path.
pub fn files_below(root: &Path) -> Result<BTreeMap<PathBuf, Digest>> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.is_dir() {
                pending.push(path)
            } else {
                let digest = digest_of(&path)?;
                found.insert(path.strip_prefix(root)?.to_owned(), digest);
            }
        }
    }
    Ok(found)
}
