//! The `cluster` binary.

use std::process::ExitCode;

use proto::runtime::allocator::PageAligned;

#[global_allocator]
static ALLOCATOR: PageAligned = PageAligned;

fn main() -> ExitCode {
    cli::main()
}
