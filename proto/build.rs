//! Compiles `wire/*.proto` with a pure Rust compiler, so that a build needs no system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "scheduler.proto",
        "manager.proto",
        "identity.proto",
        "peer.proto",
        "gossip.proto",
        "catalog.proto",
        "swarms.proto",
    ];
    println!("cargo:rerun-if-changed=wire");
    let descriptors = protox::compile(files, ["wire"])?;
    // Nodes store this message in their last configuration. A missing field has its default, as on the wire.
    let stored = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    tonic_prost_build::configure()
        .bytes(".")
        .type_attribute(".darner.v1.UpstreamRule", stored)
        // A password is never stored or printed.
        .field_attribute(".darner.v1.UpstreamRule.login", "#[serde(skip)]")
        .skip_debug([".darner.v1.Login"])
        .compile_fds(descriptors)?;
    Ok(())
}
