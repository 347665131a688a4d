//! Generates the gRPC services from `proto/proto`. protox parses them, so that no machine needs `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto");
    let mut files =
        std::fs::read_dir("../proto")?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    let descriptors = protox::compile(files, ["../proto"])?;
    tonic_prost_build::configure()
        .emit_rerun_if_changed(false)
        .bytes(".md99.v1.RaftBatch")
        .bytes(".md99.v1.LinkCommand")
        .bytes(".md99.v1.LinkAnswer")
        // Released with these traits, which prost does not derive for a message that has a list of messages.
        .message_attribute(".md99.v1.Pool", "#[derive(Eq, Hash)]")
        .message_attribute(".md99.v1.PoolDetail", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;
    Ok(())
}
