//! The `cluster` command, built with the tests so that they never run an old one.

use std::process::ExitCode;

use cli_allocator as _;

fn main() -> ExitCode {
    cli::main()
}
