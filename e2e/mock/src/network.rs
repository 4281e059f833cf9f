//! Whether a test may name the addresses of other machines.

/// Whether `e2e/alone` has given this process a network with only loopback. A test that would reach
/// another machine, even if only through a fault of Darner, returns early unless this holds, and is
/// reported as skipped.
pub fn is_isolated() -> bool {
    let is_isolated = std::env::var_os("DARNER_TEST_ISOLATED").is_some();
    if !is_isolated {
        crate::report_skipped("the network namespace of e2e/alone");
    }
    is_isolated
}
