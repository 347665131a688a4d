//! A global allocator that puts block buffers on page boundaries, so that direct I/O needs no copy of them.
#![expect(unsafe_code, reason = "an allocator is unsafe to implement; this one only raises alignments")]

use std::alloc::{GlobalAlloc, Layout, System};

use super::buffer;

const PAGE: usize = 4096;

/// The system's allocator, except that buffers of the sizes that [`buffer`] pools are aligned to a page. A program that embeds
/// a node works without it, and then copies each payload once more.
pub struct PageAligned;

fn aligned(layout: Layout) -> Layout {
    if buffer::is_pooled(layout.size()) { layout.align_to(PAGE).unwrap_or(layout) } else { layout }
}

// SAFETY: `aligned` keeps the size, never lowers the alignment and depends only on its argument. Each block is therefore freed
// with the layout that it was allocated with.
unsafe impl GlobalAlloc for PageAligned {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees a non-zero size.
        unsafe { System.alloc(aligned(layout)) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(aligned(layout)) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller passes the layout that it allocated with.
        unsafe { System.dealloc(block, aligned(layout)) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `block` has `layout`, and that `size` is non-zero and valid for its alignment.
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
            assert!(!buffer::is_pooled(capacity) || bytes.as_ptr().addr().is_multiple_of(PAGE), "{capacity}");
        }
        bytes.shrink_to(32 << 10);
        assert_eq!((bytes.as_ptr().addr() % PAGE, &bytes[..]), (0, &[7; 100][..]));
        assert_eq!(buffer::take_filled(70_000).as_ptr().addr() % PAGE, 0);
    }
}
