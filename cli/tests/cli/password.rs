//! A password that is typed at a terminal does not show there, and what is typed afterwards does.

use std::io::{Read as _, Write as _};

use crate::terminal;

const PROMPT: &str = "as you type):";

/// What a terminal shows while `typed` is typed at `darner login`, and what `stty` says of it then.
fn shown(flags: &str, typed: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let login = r#"trap : INT; stty echo; "$PROGRAM" login http://127.0.0.1:1 $FLAGS --login-file "$LOGIN"; echo ended as $?; stty -a"#;
    let mut terminal = terminal::shell(login)
        .env("LOGIN", directory.path().join("login"))
        .env("FLAGS", flags)
        .spawn()
        .unwrap();
    let (mut keys, mut screen) = (
        terminal.stdin.take().unwrap(),
        terminal.stdout.take().unwrap(),
    );
    let mut printed = Vec::new();
    while !String::from_utf8_lossy(&printed).contains(PROMPT) {
        let mut some = [0; 256];
        let count = screen.read(&mut some).unwrap();
        assert_ne!(count, 0, "{}", String::from_utf8_lossy(&printed));
        printed.extend(&some[..count]);
    }
    keys.write_all(typed.as_bytes()).unwrap();
    screen.read_to_end(&mut printed).unwrap();
    terminal.wait().unwrap();
    String::from_utf8_lossy(&printed).into_owned()
}

#[test]
fn a_password_is_not_echoed_and_the_terminal_is_restored() {
    if !terminal::is_available() {
        return;
    }
    // First an unreachable manager, then a user who presses Ctrl-C.
    for (typed, status) in [("hunter2\n", 4), ("hunter2\u{3}", 130)] {
        let printed = shown("", typed);
        assert!(!printed.contains("hunter2"), "{printed}");
        assert!(printed.contains(&format!("ended as {status}")), "{printed}");
        assert!(
            printed.contains(" echo ") && !printed.contains(" -echo "),
            "{printed}"
        );
    }
}

#[test]
fn a_new_password_must_be_typed_twice() {
    if !terminal::is_available() {
        return;
    }
    for (typed, outcome) in [
        ("hunter2\nhunter2\n", "cannot be reached"),
        ("hunter2\nhunter3\n", "passwords differ"),
    ] {
        let printed = shown("--setup http://127.0.0.1:1/setup#secret", typed);
        assert!(
            printed.contains(outcome) && !printed.contains("hunter"),
            "{printed}"
        );
    }
}
