//! Generates the messages of two files in `proto/proto`. A change to any other file there does not
//! rebuild this crate.

const FILES: [&str; 2] = ["../proto/peers.proto", "../proto/refusal.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    tonic_prost_build::configure()
        .emit_rerun_if_changed(false)
        .bytes(".md99.v1.LinkCommand")
        .bytes(".md99.v1.LinkAnswer")
        .compile_fds(protox::compile(FILES, ["../proto"])?)?;
    Ok(())
}
