//! The `cluster` command, built with the tests so that they never run an old one.

use std::process::ExitCode;

use proto::runtime::allocator::PageAligned;

#[global_allocator]
static ALLOCATOR: PageAligned = PageAligned;

fn main() -> ExitCode {
    cli::main()
}
