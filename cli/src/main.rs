//! The `cluster` binary.

use std::process::ExitCode;

use cli_allocator as _;

fn main() -> ExitCode {
    keep_process_name();
    cli::main()
}

/// The packages' units run the program as `md99`, but scripts look for processes named `cluster`.
fn keep_process_name() {
    if rustix::thread::name().is_ok_and(|name| name.as_bytes() == b"md99") {
        let _ = rustix::thread::set_name(c"cluster");
    }
}
