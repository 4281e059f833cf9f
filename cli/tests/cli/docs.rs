//! Checks the docs: their settings are valid and their links resolve.

mod messages;

use std::fs;
use std::path::{Path, PathBuf};

use assert_cmd::Command;

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn is_picture(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "png")
}

fn files_below(directory: PathBuf) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(path));
        } else {
            files.push(path);
        }
    }
    files
}

/// The README, the security policy, and everything in docs but pictures.
fn pages() -> Vec<PathBuf> {
    let mut pages = files_below(workspace().join("docs"));
    pages.retain(|page| !is_picture(page));
    pages.push(workspace().join("README.md"));
    pages.push(workspace().join(".github/SECURITY.md"));
    pages
}

/// The anchor that Markdown renderers generate for a heading.
fn anchor(heading: &str) -> String {
    let slug = heading.trim_start_matches('#').trim().to_lowercase();
    let slug = slug.chars().filter_map(|char| match char {
        ' ' => Some('-'),
        '-' | '_' => Some(char),
        char => char.is_alphanumeric().then_some(char),
    });
    slug.collect()
}

#[test]
fn links_point_to_existing_files_and_headings() {
    let mut links = 0;
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        for after in text.split("](").skip(1) {
            let target = after.split(')').next().unwrap();
            if target.contains("://") {
                continue;
            }
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = match file {
                "" => page.clone(),
                file => page.parent().unwrap().join(file),
            };
            links += 1;
            if is_picture(&file) {
                assert!(file.is_file(), "{page:?}: {target}: no such picture");
                continue;
            }
            let target_text = fs::read_to_string(&file);
            let target_text =
                target_text.unwrap_or_else(|error| panic!("{page:?}: {target}: {error}"));
            let mut headings = target_text.lines().filter(|line| line.starts_with('#'));
            assert!(
                heading.is_empty() || headings.any(|line| anchor(line) == heading),
                "{page:?}: {target}: no such heading"
            );
        }
    }
    assert!(links > 5, "{links} links");
}

#[test]
fn the_index_lists_every_page() {
    let docs = workspace().join("docs");
    let index = fs::read_to_string(docs.join("README.md")).unwrap();
    for page in files_below(docs.clone()) {
        let name = page.strip_prefix(&docs).unwrap().to_str().unwrap();
        if page.extension().is_some_and(|end| end == "md") && name != "README.md" {
            assert!(index.contains(&format!("]({name})")), "{name} is missing");
        }
    }
}

/// A generated page does not count, so that a new metric displaces no explanation.
#[test]
fn the_written_pages_stay_short() {
    let mut pages = files_below(workspace().join("docs"));
    pages.retain(|page| page.extension().is_some_and(|end| end == "md"));
    pages.push(workspace().join("README.md"));
    let texts = pages.iter().map(|page| fs::read_to_string(page).unwrap());
    let written = texts.filter(|text| {
        !text
            .lines()
            .take(4)
            .any(|it| it.starts_with("Generated from"))
    });
    let words: usize = written.map(|text| text.split_whitespace().count()).sum();
    assert!((10_000..=22_000).contains(&words), "{words} words");
}

#[test]
fn files_named_in_the_docs_exist() {
    let mut paths_checked = 0;
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        // Inline code spans.
        for code in text.split('`').skip(1).step_by(2) {
            let is_path = |char: char| char.is_alphanumeric() || "/_-.@".contains(char);
            let Some((top, _)) = code.split_once('/').filter(|_| code.chars().all(is_path)) else {
                continue;
            };
            if ["", "target"].contains(&top) || !workspace().join(top).is_dir() {
                continue;
            }
            paths_checked += 1;
            let path = workspace().join(code);
            // A module may be a single file instead of a directory.
            assert!(
                path.exists() || path.with_extension("rs").exists(),
                "{page:?}: {code}: no such file"
            );
        }
    }
    assert!(paths_checked > 20, "{paths_checked} paths");
}

/// The name of each example is also the name of its command.
#[test]
fn example_settings_are_valid() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["manager", "mirror", "scheduler", "up"] {
        let example = workspace().join(format!("cli/package/examples/{name}.toml"));
        // Use paths relative to the config file.
        let settings = fs::read_to_string(example)
            .unwrap()
            .replace("/etc/darner/join.token", "join.token")
            .replace("/var/lib/darner", "data");
        let file = directory.path().join("darner.toml");
        let token = format!("darner-join.{name}.{:016}.{:032}", 0, 0);
        fs::write(directory.path().join("join.token"), token).unwrap();
        fs::write(&file, settings).unwrap();
        Command::new(assert_cmd::cargo::cargo_bin!("darner"))
            .env_clear()
            .args(["config", "check", name, "--config"])
            .arg(&file)
            .assert()
            .code(0);
    }
}

/// `cargo test FILTER` succeeds when it finds no test, so a renamed test would go unnoticed.
#[test]
fn tests_named_in_commands_exist() {
    let mut filters = Vec::new();
    for page in pages()
        .into_iter()
        .chain(["e2e/bench", "e2e/README.md"].map(|it| workspace().join(it)))
    {
        let text = fs::read_to_string(page).unwrap();
        for command in text.split("cargo test ").skip(1) {
            let command = command.split(['`', '\n']).next().unwrap();
            let words: Vec<_> = command.split(" -- ").next().unwrap().split(' ').collect();
            if let [.., before, filter] = words[..]
                && !["--test", "-p"].contains(&before)
            {
                filters.push(filter.to_owned());
            }
        }
    }
    assert!(filters.len() > 2, "{filters:?}");
    for filter in filters {
        let mut search = std::process::Command::new("grep");
        search.args(["-rqE", "--include=*.rs", &format!(r"(fn|mod) \w*{filter}")]);
        let found = search.args(["e2e/tests", "cli/tests", "manager", "service"]);
        let found = found.current_dir(workspace()).status().unwrap();
        assert!(found.success(), "no test matches {filter}");
    }
}

#[test]
fn the_example_of_an_end_to_end_test_is_the_compiled_one() {
    let read = |path| std::fs::read_to_string(workspace().join(path)).unwrap();
    let source = read("e2e/tests/e2e/example.rs");
    let (_, test) = source.split_once("#[test]").unwrap();
    assert!(read("e2e/README.md").contains(test));
}
