//! Generates `src/generated.rs` from the `.proto` files. The file is committed, so that a build
//! needs no Protobuf compiler. After a change to a `.proto` file: `./test generate`.

use std::fs;

const GENERATED: &str = "src/generated.rs";

#[test]
fn the_generated_code_matches_the_proto_files() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "scheduler.proto",
        "manager.proto",
        "identity.proto",
        "peer.proto",
        "gossip.proto",
        "catalog.proto",
        "swarms.proto",
        "pulls.proto",
    ];
    let output = tempfile::tempdir()?;
    let descriptors = protox::compile(files, ["."])?;
    // Nodes store this message in their last configuration. A missing field has its default, as on
    // the wire.
    let stored = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    tonic_prost_build::configure()
        .out_dir(output.path())
        .emit_rerun_if_changed(false)
        .bytes(".")
        .type_attribute(".darner.v1.UpstreamRule", stored)
        // A password is never stored or printed.
        .field_attribute(".darner.v1.UpstreamRule.login", "#[serde(skip)]")
        .skip_debug([".darner.v1.Login"])
        .compile_fds(descriptors)?;
    let code = fs::read_to_string(output.path().join("darner.v1.rs"))?;
    // Writing an unchanged file would make cargo rebuild every crate.
    let is_stale = fs::read_to_string(GENERATED)? != code;
    if is_stale && std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        fs::write(GENERATED, &code)?;
    }
    assert!(
        fs::read_to_string(GENERATED)? == code,
        "{GENERATED} is out of date: run ./test generate"
    );
    Ok(())
}
