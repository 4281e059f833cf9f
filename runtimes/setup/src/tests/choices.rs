//! A run keeps the flags of earlier ones, also of those whose journal has format 1.

use serde::Deserialize;

use super::fixtures::{EVERYTHING, WITH_HOSTS};
use super::*;
use crate::choices::SetupChoices;

const DROP_INS: &str = "/etc/containers/registries.conf.d";

/// A host before and after a command of Darner 0.7.0.
#[derive(Deserialize)]
struct StoredHost {
    command: String,
    choices: String,
    before: BTreeMap<String, String>,
    after: BTreeMap<String, String>,
}

impl Sandbox {
    fn choices(&self) -> SetupChoices {
        self.session(true).earlier_choices().unwrap()
    }

    /// As the command line does it.
    async fn set_up_with(&self, given: SetupChoices) -> SetupReport {
        let options = SetupOptions::of(self.choices().with(given), None);
        self.set_up(&options).await.unwrap()
    }

    fn texts(&self) -> BTreeMap<String, String> {
        let root = self.path("/");
        let files = self.snapshot().into_iter().filter_map(|(path, (_, text))| {
            let path = Path::new("/").join(path.strip_prefix(&root).unwrap());
            Some((path.display().to_string(), text?))
        });
        files.collect()
    }
}

fn with_registry(name: &str) -> SetupChoices {
    SetupChoices {
        registries: vec![name.parse().unwrap()],
        ..SetupChoices::default()
    }
}

#[tokio::test]
async fn a_later_flag_adds_to_the_earlier_ones_until_the_teardown() {
    const FILE: &str = "/etc/docker/certs.d/a.example/hosts.toml";
    let sandbox = Sandbox::new(EVERYTHING);
    sandbox.set_up_with(with_registry("a.example")).await;
    let held_tags = SetupChoices {
        held_tags: true,
        ..SetupChoices::default()
    };
    let printed = sandbox.set_up_with(held_tags).await.to_string();
    assert!(
        printed.contains("choices: --registry a.example --held-tags;"),
        "{printed}"
    );
    assert_eq!(sandbox.read(FILE).matches(MIRROR).count(), 2);
    let again = json(&sandbox.set_up_with(SetupChoices::default()).await);
    assert_eq!(again["status"], "unchanged");

    let session = sandbox.session(false);
    session.tear_down(&[RuntimeFamily::Docker]).unwrap();
    assert_eq!(sandbox.choices().flags().len(), 2);
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.choices(), SetupChoices::default());
}

#[tokio::test]
async fn a_run_that_fails_or_is_refused_adds_no_choice() {
    let sandbox = Sandbox::new(&[("/etc/containerd/config.toml", WITH_HOSTS)]);
    sandbox.set_up_with(SetupChoices::default()).await;
    let fails = async |_: &[FoundRuntime]| {
        Err(ProbeFailure {
            message: String::new(),
            exit_status: 1,
        })
    };
    let options = SetupOptions::of(with_registry("a.example"), None);
    let session = sandbox.session(false);
    let failed = session.set_up(&RuntimeFamily::ALL, &options, fails).await;
    assert!(failed.is_err());
    sandbox.write("/etc/containerd/certs.d/a.example/hosts.toml", "[host.b]\n");
    let report = sandbox.set_up_with(with_registry("a.example")).await;
    assert!(report.refusal().is_some(), "{report}");
    assert_eq!(sandbox.choices(), SetupChoices::default());
}

#[tokio::test]
async fn a_journal_of_format_1_gives_its_flags_and_its_original_files() {
    let hosts: Vec<StoredHost> = serde_json::from_str(include_str!("journals-1.json")).unwrap();
    let user = format!("\"user\": {}", rustix::process::geteuid().as_raw());
    let group = format!("\"group\": {}", rustix::process::getegid().as_raw());
    for host in hosts {
        for sets_up_again in [false, true] {
            let (sandbox, command) = (Sandbox::new(&[]), &host.command);
            for (path, text) in &host.after {
                let text = text.replace("\"user\": 0", &user);
                sandbox.write(path, &text.replace("\"group\": 0", &group));
            }
            assert_eq!(sandbox.choices().to_string(), host.choices, "{command}");
            if sets_up_again {
                let report = sandbox.set_up_with(SetupChoices::default()).await;
                assert_eq!(report.refusal(), None, "{command}: {report}");
                assert_eq!(sandbox.choices().to_string(), host.choices, "{command}");
                assert!(!sandbox.path(DROP_INS).exists(), "{command}");
            }
            sandbox.tear_down().unwrap();
            assert_eq!(sandbox.texts(), host.before, "{command}");
        }
    }
}
