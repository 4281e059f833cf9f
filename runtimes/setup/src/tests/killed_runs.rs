//! Runs that are killed after every step, and in the middle of it.

use super::super::journal::JournalDirectory;
use super::super::plan::FilePlan;
use super::*;

/// A run that is killed after `steps_left` steps. Returns whether it finished before.
fn run(sandbox: &Sandbox, steps_left: usize, plan: impl Fn(&HostEditor) -> FilePlan) -> bool {
    let mut editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    editor.recover().unwrap();
    let plan = plan(&editor);
    assert!(!plan.is_empty());
    editor.steps_left.set(Some(steps_left));
    let done = editor.begin(&plan).and_then(|()| editor.commit(&plan));
    let done = done.and_then(|()| editor.close());
    match done {
        Ok(()) => true,
        Err(ApplyError::FileStep { source, .. }) if source.to_string() == "dead" => false,
        Err(error) => panic!("{error}"),
    }
}

/// The recovery at the beginning of the next run, which can be killed too.
fn recover(sandbox: &Sandbox, steps_left: Option<usize>) -> bool {
    let mut editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    editor.steps_left.set(steps_left);
    editor.recover().and_then(|_| editor.close()).is_ok()
}

fn setting_up(options: &SetupOptions) -> impl Fn(&HostEditor) -> FilePlan {
    |editor| {
        plan_setup(
            editor.view(),
            &RuntimeFamily::ALL,
            options,
            &mut SetupReport::default(),
        )
        .unwrap()
    }
}

fn tearing_down(editor: &HostEditor) -> FilePlan {
    plan_teardown(
        editor.view(),
        &RuntimeFamily::ALL,
        &mut SetupReport::default(),
    )
}

/// Kills `plan` at every step in turn. Until the journal marks the run as finished, recovery
/// restores the old state, afterwards it keeps the new one. Returns the number of steps until then.
fn walk(sandbox: &Sandbox, plan: impl Fn(&HostEditor) -> FilePlan) -> usize {
    let before = sandbox.snapshot();
    for steps_left in 0.. {
        let ended = run(sandbox, steps_left, &plan);
        let journal = JournalDirectory::open_read_only(&sandbox.host(), Path::new(JOURNAL)).load();
        if journal.unwrap().pending.is_empty() {
            // Only the cleanup is left, which can be killed too.
            assert!((0..100).any(|steps_left| recover(sandbox, Some(steps_left))));
        }
        assert!(recover(sandbox, None));
        if sandbox.snapshot() != before {
            return steps_left;
        }
        assert!(!ended, "{steps_left} steps, and nothing done");
    }
    unreachable!("a run that never ends")
}

#[tokio::test]
async fn run_killed_at_any_step_is_rolled_back_by_the_next() {
    let mut steps = 0;
    for (name, files) in fixtures::HOSTS {
        let options = options(&[]);
        let sandbox = Sandbox::new(files);
        let dry = sandbox.session(true);
        let dry = dry
            .set_up(&RuntimeFamily::ALL, &options, no_probe)
            .await
            .unwrap();
        if dry.refusal().is_some() {
            assert!(name.contains("foreign"), "{name}");
            continue;
        }
        let before = sandbox.snapshot();
        steps += walk(&sandbox, setting_up(&options));
        let up = sandbox.snapshot();
        assert_ne!(up, before, "{name}");
        let again = sandbox.set_up(&options).await.unwrap();
        assert_eq!(json(&again)["status"], "unchanged", "{name}");
        steps += walk(&sandbox, tearing_down);
        assert_eq!(sandbox.snapshot(), before, "{name}");
    }
    assert!(steps > 100, "{steps} steps");
}

#[test]
fn killed_update_is_rolled_back() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let before = sandbox.snapshot();
    walk(&sandbox, setting_up(&options(&["docker.io", "ghcr.io"])));
    walk(&sandbox, setting_up(&options(&["docker.io"])));
    walk(&sandbox, setting_up(&options(&[])));
    walk(&sandbox, setting_up(&secured(options(&[]))));
    walk(&sandbox, tearing_down);
    assert_eq!(sandbox.snapshot(), before);
}

#[test]
#[ignore = "./test extended: slow"]
fn rollback_can_be_killed_too() {
    // Few files, since the test kills every step in combination with every other.
    let options = options(&["docker.io"]);
    let setting_up = setting_up(&options);
    let whole = Sandbox::new(fixtures::EVERYTHING);
    let steps = walk(&whole, &setting_up);
    for steps_left in 0..steps {
        let sandbox = Sandbox::new(fixtures::EVERYTHING);
        let before = sandbox.snapshot();
        for again in 0.. {
            assert!(!run(&sandbox, steps_left, &setting_up));
            if recover(&sandbox, Some(again)) {
                break;
            }
            assert!(recover(&sandbox, None));
            assert_eq!(sandbox.snapshot(), before, "{steps_left}, {again}");
        }
        assert_eq!(sandbox.snapshot(), before, "{steps_left}");
    }
}

#[test]
fn file_changed_by_another_program_is_not_rolled_back() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let options = options(&[]);
    let setting_up = setting_up(&options);
    let path = "/etc/docker/daemon.json";
    let theirs = "{\"debug\": false}";
    let written = |sandbox: &Sandbox| sandbox.read(path).contains(MIRROR);
    let steps_left = (0..).find(|steps_left| {
        assert!(!run(&sandbox, *steps_left, &setting_up));
        written(&sandbox)
    });
    assert!(steps_left.is_some());
    sandbox.write(path, theirs);
    let mut editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    let foreign = editor.recover().unwrap_err();
    assert!(
        matches!(&foreign, ApplyError::Foreign(there) if there == Path::new(path)),
        "{foreign}"
    );
    editor.close().unwrap();
    assert_eq!(sandbox.read(path), theirs);
    let before = fixtures::EVERYTHING
        .iter()
        .find(|file| file.0 == path)
        .unwrap()
        .1;
    assert_eq!(sandbox.read(&format!("{path}.darner-before")), before);
    assert!(
        !sandbox.path("/etc/containerd/certs.d").exists(),
        "the rest is rolled back"
    );
}

#[tokio::test]
async fn originals_outlast_a_damaged_journal() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    sandbox.set_up(&options(&[])).await.unwrap();
    let directory = sandbox.host().resolve(Path::new(JOURNAL));
    let count = |name| std::fs::read_dir(directory.join(name)).unwrap().count();
    let backups = count("backups");
    std::fs::write(directory.join("journal.json"), "").unwrap();
    let error = sandbox.set_up(&options(&[])).await.unwrap_err().to_string();
    assert!(error.contains("is damaged"), "{error}");
    std::fs::remove_file(directory.join("journal.json")).unwrap();
    assert!(recover(&sandbox, None));
    assert!(backups > 0 && count("backups-without-journal") == backups);
}
