//! The code is in the crate's library: cargo compiles a library while its dependencies are still
//! being optimised, and a program only after them.

/// mimalloc has little contention between threads, and returns memory to the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    darner::main()
}
