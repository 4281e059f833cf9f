//! The layout rules that the compiler does not hold: which dependencies a manifest may name, which
//! modules may use an outside library, and what a pure module may use.

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::machine;

/// The front ends for clients that have no service of their own, and the crates that they must
/// reach through `mirror/decide/content`.
const FRONT_ENDS: [&str; 3] = [
    "mirror/accept/middleware",
    "mirror/accept/registry-api",
    "mirror/extras/models",
];
const BEHIND_THE_SERVICE: [&str; 3] = [
    "mirror/decide/name-lookup",
    "mirror/fetch/download",
    "mirror/store",
];

/// Outside libraries, and the modules that alone may use them within their crates.
const OWNERS: [(&str, &[&str]); 5] = [
    (
        "axum",
        &[
            "manager/src/api",
            "manager/src/operations",
            "manager/src/testing",
            "manager/src/web",
            "service/identity/src/admin",
            // The routes of gRPC are those of axum.
            "service/identity/src/listener",
        ],
    ),
    (
        "tonic",
        &[
            "mirror/fetch/peer-client/src/link",
            "scheduler/src/driver",
            "scheduler/src/server",
            "manager/src/authority/rpc",
            "manager/src/rpc",
            "manager/src/swarms",
            "runtimes/fast-unpack/src/containerd",
        ],
    ),
    (
        "reqwest",
        &[
            "manager/src/oidc",
            "manager/controller/src/mirrors",
            "service/otlp/src/client",
        ],
    ),
    (
        "sqlx",
        &[
            "manager/src/database",
            "manager/src/users",
            "manager/src/images/privacy_rows",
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
    let root = root_manifest()?;
    let selected: Vec<String> = root["workspace"]["default-members"].clone().try_into()?;
    for member in product_crates()? {
        let glob = Path::new(&member).with_file_name("*");
        let is_selected = selected
            .iter()
            .any(|it| *it == member || glob == Path::new(it));
        ensure!(is_selected, "{member} is missing from default-members");
    }
    Ok(())
}

#[test]
fn the_pull_path_depends_on_no_extra() -> Result<()> {
    let is_extra = |member: &String| member.starts_with("mirror/extras/");
    ensure!(dependencies("mirror")?.iter().any(is_extra));
    for member in product_crates()? {
        if member.starts_with("mirror/") && !is_extra(&member) {
            let used = dependencies(&member)?;
            ensure!(!used.iter().any(is_extra), "{member} uses {used:?}");
        }
    }
    Ok(())
}

#[test]
fn front_ends_reach_content_only_through_the_service() -> Result<()> {
    for member in FRONT_ENDS {
        for used in dependencies(member)? {
            ensure!(
                !BEHIND_THE_SERVICE.contains(&used.as_str()),
                "{member} uses {used}"
            );
        }
    }
    // A descriptor is the permission to read, so only the two services make one.
    for (path, text) in sources(&product_crates()?)? {
        let is_service = path.starts_with("mirror/decide/content")
            || module_of(&path).starts_with("mirror/extras/files/src/service");
        let makes_one = text.contains("Descriptor::public(") || text.contains(".into_private()");
        ensure!(
            is_service || !makes_one,
            "{} makes a descriptor",
            path.display()
        );
    }
    Ok(())
}

#[test]
fn every_outside_library_has_its_owner() -> Result<()> {
    let sources = sources(&product_crates()?)?;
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
    let sources = sources(&product_crates()?)?;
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
fn the_scanner_finds_library_names() {
    assert!(names("use axum::Router;", "axum"));
    assert!(names("let x: axum::Body;", "axum"));
    assert!(!names("// axum::Body\nuse axum_extra::X;", "axum"));
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| path.display().to_string())
}

fn root_manifest() -> Result<toml::Table> {
    Ok(read(&machine::workspace().join("Cargo.toml"))?.parse()?)
}

/// The folders of the binary's crate, and of all that it is built from.
fn product_crates() -> Result<Vec<String>> {
    let (mut found, mut unread) = (Vec::new(), vec!["cli".to_owned()]);
    while let Some(member) = unread.pop() {
        if !found.contains(&member) {
            unread.extend(dependencies(&member)?);
            found.push(member);
        }
    }
    Ok(found)
}

/// The folders of the crates in this workspace that a member's manifest names, except for its
/// tests.
fn dependencies(member: &str) -> Result<Vec<String>> {
    let root = root_manifest()?;
    let own: toml::Table = read(&machine::workspace().join(member).join("Cargo.toml"))?.parse()?;
    let names = own["dependencies"].as_table().context("no dependencies")?;
    // The optional ones are for tests and for the OpenAPI document.
    let required = names.iter().filter(|(_, it)| it.get("optional").is_none());
    let folders = required.filter_map(|(name, _)| {
        root["workspace"]["dependencies"]
            .get(name)?
            .get("path")?
            .as_str()
    });
    Ok(folders.map(str::to_owned).collect())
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

fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .map(|line| line.split("//").next().unwrap_or_default())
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
