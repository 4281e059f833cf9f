//! Reports tests that this machine cannot run. Rust's test harness would count them as passed.

use std::io::Write as _;

/// Reports that the current test, or a part of it, is skipped. `./test` counts these lines, and
/// fails for them in CI.
pub fn report_skipped(needs: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unnamed");
    // The harness captures `eprintln!`. One write, because tests run side by side.
    let line = format!("SKIPPED {test}: needs {needs}\n");
    std::io::stderr()
        .write_all(line.as_bytes())
        .expect("standard error is open");
}
