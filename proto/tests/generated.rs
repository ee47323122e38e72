//! `src/gen` is what `proto/*.proto` says. It is committed, so that whoever builds Flotte needs neither `protoc` nor the crates
//! that replace it.

use std::path::Path;

const FILES: [&str; 3] = ["proto/node.proto", "proto/raft.proto", "proto/state.proto"];
const GENERATED: &str = "src/gen/flotte.v1.rs";

fn generate(into: &Path) -> Result<String, Box<dyn std::error::Error>> {
    let descriptors = protox::compile(FILES, ["proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        // Few messages have these fields.
        .boxed(".flotte.v1.Forward.trace")
        .boxed(".flotte.v1.Publication.trace")
        .boxed(".flotte.v1.Publication.origin")
        .boxed(".flotte.v1.Enqueue.sinks")
        .boxed(".flotte.v1.Addressee.source")
        .boxed(".flotte.v1.BackupCopy.job")
        .out_dir(into)
        .compile_fds(descriptors)?;
    Ok(std::fs::read_to_string(into.join("flotte.v1.rs"))?)
}

#[test]
fn the_generated_code_is_that_of_the_messages() -> Result<(), Box<dyn std::error::Error>> {
    let capacity = tempfile::tempdir()?;
    let wanted = generate(capacity.path())?;
    if std::env::var_os("FLOTTE_GENERATE").is_some() {
        std::fs::write(GENERATED, &wanted)?;
    }
    let is_current = std::fs::read_to_string(GENERATED)? == wanted;
    assert!(
        is_current,
        "{GENERATED} is not what proto/*.proto says: make it anew by `FLOTTE_GENERATE=1 cargo test -p flotte-proto`"
    );
    Ok(())
}
