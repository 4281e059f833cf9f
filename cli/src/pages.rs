//! Transparent huge pages. With 2 MiB pages an idle process holds a third more memory, mostly unused. They help
//! programs that access all their memory at random: a simulation takes a quarter less time.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

/// Disables huge pages. The allocator takes some before `main` runs and keeps them, but the setting survives `exec`. So
/// the process re-executes itself once, a few milliseconds after it starts.
pub(crate) fn small() {
    // If the query fails, the kernel has no huge pages or cannot disable them.
    let small = transparent_huge_pages_are_disabled().unwrap_or(true);
    if small || disable_transparent_huge_pages(true).is_err() {
        return;
    }
    let Ok(program) = std::env::current_exe() else {
        return;
    };
    let mut arguments = std::env::args_os();
    let mut again = Command::new(program);
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    // If this fails (no permission to read the program), the process continues with more memory.
    let _ = again.args(arguments).exec();
}

/// Enables huge pages, even if the parent process disabled them.
pub(crate) fn large() {
    let _ = disable_transparent_huge_pages(false);
}
