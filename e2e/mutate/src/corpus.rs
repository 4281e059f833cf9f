//! The saved corpus of each test, and the fuzzing runs that extend it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

fn fuzz_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz")
}

/// The inputs of the corpus `name`, in a stable order; none if it has no directory yet.
pub(crate) fn inputs(name: &str) -> Vec<Vec<u8>> {
    let entries = match std::fs::read_dir(fuzz_directory().join("corpus").join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        entries => entries.expect("the corpus is readable"),
    };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let read = |path| std::fs::read(path).expect("the corpus is readable");
    paths.iter().map(read).collect()
}

/// If `DARNER_FUZZ_CORPUS` is `name`, runs the test under libFuzzer with the arguments in
/// `DARNER_FUZZ`, one per line, and ends the process. New inputs go to the directory named there,
/// which is first seeded with the valid inputs.
#[cfg(fuzzing)]
#[allow(
    clippy::disallowed_methods,
    reason = "how a test is fuzzed is no setting of a process"
)]
pub(crate) fn run_under_libfuzzer<P: FnMut(&[u8])>(name: &str, good: &[&[u8]], mut parse: P) -> P {
    if std::env::var("DARNER_FUZZ_CORPUS").as_deref() != Ok(name) {
        return parse;
    }
    let setting = std::env::var("DARNER_FUZZ").unwrap_or_default();
    let mut arguments = vec!["fuzz".to_owned()];
    arguments.extend(setting.lines().map(str::to_owned));
    let found = arguments
        .iter()
        .skip(1)
        .find(|argument| !argument.starts_with('-'));
    if let Some(found) = found {
        for (number, input) in good.iter().enumerate() {
            // What is missing is only found later.
            let _ = std::fs::write(Path::new(found).join(format!("good-{number}")), input);
        }
    }
    darner_fuzz::run(&arguments, &mut parse)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    #[test]
    fn every_corpus_belongs_to_exactly_one_test() {
        let mut run = Command::new(fuzz_directory().join("run"));
        let listed = run.arg("list").output().unwrap();
        let errors = String::from_utf8_lossy(&listed.stderr);
        assert!(listed.status.success(), "e2e/fuzz/run list: {errors}");
        let listed = String::from_utf8(listed.stdout).unwrap();
        let mut names = BTreeSet::new();
        for name in listed.lines().filter_map(|line| line.split(' ').next()) {
            assert!(names.insert(name), "two tests name the corpus {name}");
        }
        for entry in std::fs::read_dir(fuzz_directory().join("corpus")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            assert!(
                names.contains(name.as_str()),
                "no test replays e2e/fuzz/corpus/{name}; rename or remove it"
            );
        }
    }

    #[test]
    fn a_corpus_is_replayed() {
        let mut unseen: BTreeSet<_> = inputs("names").into_iter().collect();
        assert!(!unseen.is_empty());
        crate::each("names", &[b"a"], |input| {
            unseen.remove(input);
        });
        assert!(unseen.is_empty());
    }
}
