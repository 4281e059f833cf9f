//! The layout rules that the compiler does not hold: which modules of a crate may use each other or an outside library, and
//! what a pure module may use. Between crates, their manifests decide.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::machine;

/// The mirror's layers: each uses only those after it.
const LAYERS: [&str; 5] = ["server", "control", "frontends", "content", "relay"];

/// What each module of `frontends` may use of the others, besides [`SHARED_BY_FRONT_ENDS`]. Requests are handed on whole:
/// by the two that route, by fast unpacking, and by the models for what only the hub can answer.
const FRONT_ENDS: [(&str, &[&str]); 13] = [
    (
        "clients",
        &[
            "registry",
            "models",
            "files",
            "records",
            "imports",
            "diagnosis",
            "fast_unpack",
        ],
    ),
    ("fast_unpack", &["registry"]),
    // Only for their refusals and the operator's token.
    ("imports", &["files", "records"]),
    ("diagnosis", &["files", "records"]),
    // Only for its refusals and its check of the host name.
    ("records", &["files"]),
    ("proxy", &["registry", "files"]),
    ("models", &["files"]),
    ("registry", &[]),
    ("files", &[]),
    ("peers", &[]),
    ("sites", &[]),
    ("accounting", &[]),
    ("respond", &[]),
];
const SHARED_BY_FRONT_ENDS: [&str; 2] = ["accounting", "respond"];

/// Decisions of the content service, and the only modules above it that may go past it: those that serve other nodes, or
/// assemble the parts.
const BEHIND_THE_SERVICE: [&str; 4] = [
    "content::names::Resolver",
    "content::access::grants",
    "content::blocked",
    "content::downloads::OpenedContent",
];
const PAST_THE_SERVICE: [&str; 2] = ["frontends::peers", "control::rules"];

/// Outside libraries, and the modules that alone may use them within their crates.
const OWNERS: [(&str, &[&str]); 8] = [
    ("maud", &["manager/src/console"]),
    (
        "axum",
        &[
            "mirror/src/frontends",
            "manager/src/api",
            "manager/src/console",
            "manager/src/operations",
            "manager/src/web",
            "service/src/admin",
        ],
    ),
    (
        "tonic",
        &[
            "service/src/directory",
            "service/src/identity",
            "service/src/listener",
            "mirror/swarm/src/link",
            "scheduler/src/driver",
            "scheduler/src/server",
            "manager/src/authority/rpc",
            "manager/src/rpc",
            "manager/src/server",
            "manager/src/swarms",
            "cli/unpack/src/containerd",
        ],
    ),
    ("foca", &["service/src/gossip"]),
    (
        "reqwest",
        &[
            "manager/src/oidc",
            "manager/src/kubernetes/mirrors",
            "service/otlp/src/client",
        ],
    ),
    ("kube", &["service/kubernetes", "manager/src/kubernetes"]),
    (
        "sqlx",
        &[
            "manager/src/database",
            "manager/src/users",
            "manager/src/imports",
            "manager/src/jobs",
            "manager/src/removals",
            "manager/src/pulls",
            "manager/src/hooks",
            "manager/src/clusters",
        ],
    ),
    (
        "clap",
        &["cli/simulator/src/scenario", "cli/simulator/src/tests"],
    ),
];

/// What a pure module cannot have: waiting, a clock, the file system, the environment.
const IMPURE: [&str; 10] = [
    "tokio::",
    "Instant::now",
    "SystemTime::now",
    ".elapsed()",
    "std::fs",
    "File::open",
    "File::create",
    "File::options",
    "std::env",
    "std::thread",
];
/// A pure module may hold times and open files that its caller passes in.
const PASSED_IN: [&str; 2] = ["use tokio::time::Instant;", "use std::fs::File;"];

#[test]
fn plain_cargo_test_selects_every_crate_of_the_product() -> Result<()> {
    let mut members = listed_crates("members")?;
    members.retain(|member| !member.starts_with("e2e"));
    let selected = listed_crates("default-members")?;
    ensure!(members == selected, "{selected:?} are not {members:?}");
    Ok(())
}

#[test]
fn a_layer_of_the_mirror_uses_only_those_below_it() -> Result<()> {
    let mut seen = BTreeSet::new();
    for (path, text) in sources(&["mirror"])? {
        let Some(layer) = LAYERS.iter().position(|layer| is_in(&path, layer)) else {
            ensure!(
                path.ends_with("src/lib.rs"),
                "{} is in no layer",
                path.display()
            );
            continue;
        };
        seen.insert(layer);
        for used in crate_paths(&text) {
            let below = LAYERS[layer..]
                .iter()
                .any(|below| starts_with(&used, below));
            ensure!(below, "{} uses crate::{used}", path.display());
        }
    }
    ensure!(seen.len() == LAYERS.len(), "only {seen:?} were found");
    Ok(())
}

#[test]
fn front_ends_and_control_reach_content_only_through_the_service() -> Result<()> {
    let mut seen = BTreeSet::new();
    for (path, text) in sources(&["mirror"])? {
        if !is_in(&path, "frontends") && !is_in(&path, "control") {
            continue;
        }
        let is_own = |name: &str| is_in(&path, &format!("frontends::{name}"));
        let mut allowed = Vec::new();
        if let Some((name, others)) = FRONT_ENDS.iter().find(|(name, _)| is_own(name)) {
            seen.insert(name);
            allowed = [&[*name][..], others, &SHARED_BY_FRONT_ENDS].concat();
        }
        let may_go_past = PAST_THE_SERVICE.iter().any(|module| is_in(&path, module));
        for used in crate_paths(&text) {
            let front_end = used.strip_prefix("frontends::");
            let is_allowed =
                front_end.is_none_or(|used| allowed.iter().any(|name| starts_with(used, name)));
            let is_behind = BEHIND_THE_SERVICE
                .iter()
                .any(|module| starts_with(&used, module));
            ensure!(
                is_allowed && (may_go_past || !is_behind),
                "{} uses crate::{used}",
                path.display()
            );
        }
    }
    ensure!(seen.len() == FRONT_ENDS.len(), "only {seen:?} were found");
    Ok(())
}

#[test]
fn every_outside_library_has_its_owner() -> Result<()> {
    let sources = sources(&listed_crates("default-members")?)?;
    for (library, owners) in OWNERS {
        let mut used = false;
        for (path, text) in &sources {
            let path = path.to_string_lossy();
            let is_ruled = owners
                .iter()
                .any(|owner| crate_of(owner) == crate_of(&path));
            if !is_ruled || !names(text, library) {
                continue;
            }
            used = true;
            let owned = owners.iter().any(|owner| path.starts_with(owner));
            ensure!(owned, "{path} uses {library}, which belongs to {owners:?}");
        }
        ensure!(used, "no file uses {library}: its rule is out of date");
    }
    Ok(())
}

#[test]
fn pure_modules_have_no_io_and_no_clock() -> Result<()> {
    let sources = sources(&listed_crates("default-members")?)?;
    let pure = sources.iter().filter(|(_, text)| says_pure(text));
    let pure: Vec<_> = pure.map(|(path, _)| module_of(path)).collect();
    ensure!(pure.len() > 40, "only {pure:?} were found");
    for (path, text) in &sources {
        let own = module_of(path);
        let Some(module) = pure.iter().find(|module| own.starts_with(module)) else {
            continue;
        };
        for line in code_lines(text).filter(|line| !PASSED_IN.contains(line)) {
            ensure!(
                !IMPURE.iter().any(|word| line.contains(word)),
                "the comment of {} says \"Pure\", but {} has: {line}",
                module.display(),
                path.display()
            );
        }
    }
    Ok(())
}

#[test]
fn only_the_comment_of_a_module_makes_it_pure() {
    assert!(says_pure(
        "//! Decides.\n//! Pure: the caller passes the time."
    ));
    assert!(!says_pure("//! [`state`] (pure) decides. Purely a driver."));
    assert!(!says_pure(
        "//! A driver.\n\n/// The state. Pure.\nstruct State;"
    ));
    let is_below =
        |file, module| module_of(Path::new(file)).starts_with(module_of(Path::new(module)));
    assert!(is_below("a/src/job/items.rs", "a/src/job.rs"));
    assert!(is_below("a/src/job.rs", "a/src/lib.rs"));
    assert!(!is_below("a/src/jobs.rs", "a/src/job.rs"));
}

#[test]
fn the_scanner_finds_crate_paths_and_library_names() {
    let text = "use crate::{store::Store, task};\n// crate::upstream\nuse crate::a::{b, c};\nfn f() { crate::swarm::g() }";
    let found: Vec<_> = crate_paths(text).collect();
    assert_eq!(found, ["store::Store", "task", "a::b", "a::c", "swarm::g"]);
    assert!(names("use axum::Router;", "axum"));
    assert!(names("let x: axum::Body;", "axum"));
    assert!(!names("// axum::Body\nuse axum_extra::X;", "axum"));
    assert!(is_in(
        Path::new("mirror/src/content/names/check.rs"),
        "content::names"
    ));
    assert!(is_in(
        Path::new("mirror/src/content/names.rs"),
        "content::names"
    ));
    assert!(!is_in(
        Path::new("mirror/src/content/namespace.rs"),
        "content::names"
    ));
    assert!(starts_with("content::names::Resolver", "content::names"));
    assert!(!starts_with("content::namespace", "content::names"));
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// A list of crates in the workspace's manifest.
fn listed_crates(list: &str) -> Result<Vec<String>> {
    let root: toml::Table = read(&machine::workspace().join("Cargo.toml"))?.parse()?;
    Ok(root["workspace"][list].clone().try_into()?)
}

fn crate_of(path: &str) -> Option<&str> {
    path.split("/src/").next()
}

/// Every Rust file of these members, by its path from the workspace's root. Tests may use anything.
fn sources(members: &[impl AsRef<Path> + Debug]) -> Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    for member in members {
        walk(member.as_ref(), &mut found)?;
    }
    ensure!(found.len() > 10, "no sources in {members:?}");
    Ok(found)
}

fn walk(directory: &Path, found: &mut Vec<(PathBuf, String)>) -> Result<()> {
    let here = machine::workspace().join(directory);
    for entry in fs::read_dir(&here).with_context(|| here.display().to_string())? {
        let entry = entry?;
        let path = directory.join(entry.file_name());
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            let is_member = entry.path().join("Cargo.toml").exists();
            if !is_member && !["tests", "benches", "target"].contains(&name.as_str()) {
                walk(&path, found)?;
            }
        } else if name.ends_with(".rs") && name != "tests.rs" {
            let text = read(&entry.path())?;
            found.push((path, without_tests(&text).to_owned()));
        }
    }
    Ok(())
}

/// Whether the module's comment has the word "Pure", which also binds the modules below it.
fn says_pure(text: &str) -> bool {
    let comment = text.lines().filter(|line| line.starts_with("//!"));
    let mut words = comment.flat_map(|line| line.split(|c: char| !c.is_alphabetic()));
    words.any(|word| word == "Pure")
}

/// The directory that would hold the modules below this file's.
fn module_of(path: &Path) -> PathBuf {
    match path.parent() {
        Some(directory) if path.ends_with("lib.rs") => directory.to_owned(),
        _ => path.with_extension(""),
    }
}

fn without_tests(text: &str) -> &str {
    let end = text.find("#[cfg(test)]\nmod tests {");
    &text[..end.unwrap_or(text.len())]
}

/// Whether a file of the mirror belongs to this module.
fn is_in(path: &Path, module: &str) -> bool {
    let module = Path::new("mirror/src").join(module.replace("::", "/"));
    path.starts_with(&module) || path == module.with_extension("rs")
}

fn starts_with(path: &str, module: &str) -> bool {
    let rest = path.strip_prefix(module);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .map(|line| line.split("//").next().unwrap_or_default())
}

/// What follows `crate::` in the code, each part of a group by itself.
fn crate_paths(text: &str) -> impl Iterator<Item = String> {
    let code: String = code_lines(text).collect::<Vec<_>>().join("\n");
    let mut paths = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let (start, rest) = rest.split_at(rest.find(|c| !is_path(c)).unwrap_or(rest.len()));
        match rest.strip_prefix('{') {
            Some(group) => {
                let group = group.split('}').next().unwrap_or_default();
                let parts = group
                    .split(',')
                    .map(str::trim)
                    .filter(|part| !part.is_empty());
                paths.extend(parts.map(|part| format!("{start}{part}")));
            }
            None => paths.push(start.to_owned()),
        }
    }
    paths.into_iter().filter(|path| !path.is_empty())
}

fn is_path(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | ':')
}

/// Whether the code names the library itself, not one whose name ends or begins alike.
fn names(text: &str, library: &str) -> bool {
    let path = format!("{library}::");
    let whole = |line: &str, at: usize| {
        let before = line[..at].chars().next_back();
        before.is_none_or(|before| !before.is_alphanumeric() && before != '_' && before != ':')
    };
    code_lines(text).any(|line| line.match_indices(&path).any(|(at, _)| whole(line, at)))
}
