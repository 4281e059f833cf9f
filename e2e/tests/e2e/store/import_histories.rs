//! No history of a cluster loses an imported image. `e2e/python/import_histories.py` has the steps,
//! and repeats one history.

use std::process::Command;

use darner_e2e::{machine, process, scene};

/// `steps` is a number of random steps, their names, or empty for each step once in a random order.
fn history(seed: u32, steps: &str) {
    scene::run(&format!("import_history_{seed}"), async |_| {
        let mut command = Command::new("python3");
        command
            .arg("-B")
            .arg(machine::workspace().join("e2e/python/import_histories.py"));
        command.arg(seed.to_string()).args(steps.split_whitespace());
        command.env("DARNER_PROGRAM", machine::darner()?);
        process::run(command).await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs root and Python"]
fn imports_outlast_a_short_history_with_seeds() {
    history(
        100,
        "pull_large platforms_one_by_one manager_restored disks_full only_one_mirror_has_room",
    );
}

#[test]
#[ignore = "./test extended: needs root and Python"]
fn imports_outlast_a_short_history_without_servers() {
    history(
        101,
        "other_platform_under_the_tag remove_a_twin import_too_much all_disks_short pool_replaced cordon",
    );
}

#[test]
#[ignore = "./test extended: needs root and Python"]
fn imports_outlast_a_few_random_steps() {
    history(103, "5");
}

#[test]
#[ignore = "./test all: an event is created after half a minute"]
fn status_a_metric_and_an_event_name_a_lost_image() {
    history(104, "lose_all");
    history(105, "lose_all");
}

#[test]
#[ignore = "./test all: each history takes minutes"]
fn imports_outlast_all_steps_in_random_orders() {
    // A history mostly waits.
    std::thread::scope(|scope| {
        for seeds in [0..2, 2..4] {
            scope.spawn(|| seeds.for_each(|seed| history(seed, "")));
        }
    });
}
