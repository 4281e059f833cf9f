//! Log filters. The library takes every word that is not one of its levels for a module, and then
//! logs nothing else.

use tracing_subscriber::filter::{EnvFilter, LevelFilter};

use super::Reading;

const LEVELS: &str = "the levels are off, error, warn, info, debug and trace";
/// The crates that log, without `darner_`.
const CRATES: [&str; 19] = [
    "mirror",
    "mirror_content",
    "mirror_download",
    "mirror_exchange",
    "mirror_files",
    "mirror_frontend",
    "mirror_http",
    "mirror_imports",
    "mirror_models",
    "mirror_peers",
    "mirror_registry",
    "mirror_relay",
    "mirror_resolve",
    "mirror_store",
    "mirror_swarm",
    "mirror_upstream",
    "scheduler",
    "manager",
    "service",
];

/// Parses a filter such as `info,darner_mirror=debug` into the library's syntax.
///
/// # Errors
/// The text is not a filter.
pub fn log_filter(text: &str) -> Result<Reading<String>, String> {
    let given = text.split(',').map(str::trim).filter(|it| !it.is_empty());
    let mut directives: Vec<_> = given.clone().map(normalised).collect();
    let is_foreign = |directive: &String| level(directive).is_none() && !is_own(directive);
    let logs_nothing = directives.iter().all(is_foreign);
    if logs_nothing {
        directives.insert(0, "info".to_owned());
    }
    let filter = directives.join(",");
    EnvFilter::builder().parse(&filter).map_err(|_| {
        format!("{text:?} is not a filter such as info,darner_mirror=debug; {LEVELS}")
    })?;
    let has_stray_word = directives
        .iter()
        .any(|it| is_foreign(it) && !it.contains(['=', '[']));
    let has_wrong_module = directives.iter().any(|directive| {
        let is_meant = directive.to_ascii_lowercase().contains("darner");
        is_meant && is_foreign(directive)
    });
    let has_number = given.clone().any(|it| it.parse::<u8>().is_ok());
    Ok(Reading::new(text, filter.clone(), filter)
        .warn_if(
            has_stray_word,
            &format!("a word that is no level names a module, and {LEVELS}"),
        )
        .warn_if(has_number, LEVELS)
        .warn_if(
            has_wrong_module || (logs_nothing && directives.len() > 1),
            "write a level and then modules, as in info,darner_mirror=debug",
        ))
}

fn normalised(directive: &str) -> String {
    if directive.contains('[') {
        return directive.to_owned();
    }
    match directive.split_once('=') {
        Some((name, word)) => {
            let word = word.trim();
            format!(
                "{}={}",
                module(name.trim()),
                level(word).as_deref().unwrap_or(word)
            )
        }
        None => level(directive).unwrap_or_else(|| module(directive)),
    }
}

/// A level by its name here, or in syslog, Python, .NET or containerd.
fn level(word: &str) -> Option<String> {
    let level = match word.to_ascii_lowercase().as_str() {
        "" => return None,
        "none" => LevelFilter::OFF,
        "err" | "crit" | "critical" | "fatal" | "panic" => LevelFilter::ERROR,
        "warning" => LevelFilter::WARN,
        "notice" | "information" => LevelFilter::INFO,
        other => other.parse().ok()?,
    };
    Some(level.to_string())
}

/// Writes `darner-mirror` and `mirror` as `darner_mirror`.
fn module(name: &str) -> String {
    if CRATES.contains(&crate_of(name)) {
        format!("darner_{name}")
    } else {
        name.replace('-', "_")
    }
}

fn crate_of(directive: &str) -> &str {
    let module = directive.split(['=', '[']).next().unwrap_or_default();
    module.split("::").next().unwrap_or_default()
}

/// Whether a directive can match lines of this program. The library compares prefixes.
fn is_own(directive: &str) -> bool {
    let mut targets = CRATES
        .iter()
        .map(|name| format!("darner_{name}"))
        .chain(["access".to_owned()]);
    targets.any(|target| target.starts_with(crate_of(directive)))
}
