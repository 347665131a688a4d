//! Generates the gRPC services from `proto/proto`. protox parses them, so that no machine needs
//! `protoc`.

/// The files whose messages the crate `proto_messages` generates.
const IN_PROTO_MESSAGES: [&str; 2] = ["peers.proto", "refusal.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto");
    let mut files = std::fs::read_dir("../proto")?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == "proto")
    });
    files.sort();
    let descriptors = protox::compile(files, ["../proto"])?;
    let mut builder = tonic_prost_build::configure();
    for file in descriptors
        .file
        .iter()
        .filter(|file| IN_PROTO_MESSAGES.contains(&file.name()))
    {
        for name in file.message_type.iter().map(|message| message.name()) {
            builder = builder.extern_path(
                format!(".md99.v1.{name}"),
                format!("::proto_messages::pb::{name}"),
            );
        }
    }
    builder
        .emit_rerun_if_changed(false)
        .bytes(".md99.v1.RaftBatch")
        // Released with these traits, which prost does not derive for a message that has a list of
        // messages.
        .message_attribute(".md99.v1.Pool", "#[derive(Eq, Hash)]")
        .message_attribute(".md99.v1.PoolDetail", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;
    Ok(())
}
