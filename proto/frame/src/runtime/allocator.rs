//! A global allocator that puts block buffers on page boundaries, so that direct I/O needs no copy
//! of them.
#![expect(
    unsafe_code,
    reason = "an allocator is unsafe to implement; this one only raises alignments"
)]

use std::alloc::{GlobalAlloc, Layout, System};

use super::buffer;

const PAGE: usize = 4096;

/// The system's allocator, except that buffers of the sizes that [`buffer`] pools are aligned to a
/// page. A program that embeds a node works without it, and then copies each payload once more.
pub struct PageAligned;

/// The larger block that holds an aligned buffer, or `None` if the layout is left to the system.
///
/// This avoids `posix_memalign`, with which glibc calls `mmap` for every large buffer. The page
/// faults would cost a gateway a quarter of its write rate.
fn padded(layout: Layout) -> Option<Layout> {
    let is_buffer = buffer::is_pooled(layout.size()) && layout.align() <= PAGE;
    is_buffer
        .then(|| Layout::from_size_align(layout.size() + PAGE, size_of::<*mut u8>()).ok())
        .flatten()
}

// SAFETY: `padded` depends only on its argument, so each block is freed as it was allocated. A
// padded block is aligned for a pointer, so its next page boundary is between one pointer and one
// page into it. That leaves room for the buffer behind the boundary, and for the block's address
// before it. No method may be inlined: the compiler assumes that nothing lies before an allocation,
// and would discard the read of that address.
unsafe impl GlobalAlloc for PageAligned {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees a non-zero size, and the pointers stay within the block;
        // see above.
        unsafe {
            let Some(padded) = padded(layout) else {
                return System.alloc(layout);
            };
            let block = System.alloc(padded);
            if block.is_null() {
                return block;
            }
            let buffer = block.add(PAGE - block.addr() % PAGE);
            buffer.cast::<*mut u8>().sub(1).write(block);
            buffer
        }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees a non-zero size, and `alloc` returns that many bytes or
        // null.
        unsafe {
            if padded(layout).is_none() {
                return System.alloc_zeroed(layout);
            }
            let buffer = self.alloc(layout);
            if !buffer.is_null() {
                buffer.write_bytes(0, layout.size());
            }
            buffer
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, buffer: *mut u8, layout: Layout) {
        // SAFETY: the caller passes the layout that it allocated with, so `alloc` has stored the
        // address of a padded block.
        unsafe {
            match padded(layout) {
                Some(padded) => System.dealloc(buffer.cast::<*mut u8>().sub(1).read(), padded),
                None => System.dealloc(buffer, layout),
            }
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `block` has `layout`, and that `size` is non-zero and
        // valid for its alignment.
        unsafe {
            if !buffer::is_pooled(layout.size()) && !buffer::is_pooled(size) {
                return System.realloc(block, layout, size);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: PageAligned = PageAligned;

    #[test]
    fn a_buffer_is_aligned_at_each_pooled_size_and_keeps_its_contents() {
        let mut bytes = vec![7u8; 100];
        for capacity in [16 << 10, 20_000, 256 << 10, 1 << 20, 2 << 20] {
            bytes.reserve_exact(capacity - bytes.len());
            assert!(
                !buffer::is_pooled(capacity) || bytes.as_ptr().addr().is_multiple_of(PAGE),
                "{capacity}"
            );
        }
        bytes.shrink_to(32 << 10);
        assert_eq!(
            (bytes.as_ptr().addr() % PAGE, &bytes[..]),
            (0, &[7; 100][..])
        );
        drop(bytes);
        let zeroes = vec![0u8; 32 << 10];
        assert!(
            zeroes.as_ptr().addr().is_multiple_of(PAGE) && zeroes.iter().all(|byte| *byte == 0)
        );
    }
}
