//! A program that names this crate gets the allocator. Every allocation passes through the
//! functions that the attribute generates, so they must not be in the unoptimised crate `cli`.

use proto_frame::runtime::allocator::PageAligned;

#[global_allocator]
static ALLOCATOR: PageAligned = PageAligned;
