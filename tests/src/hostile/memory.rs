//! A global allocator that counts each thread's memory. It detects an excessive reservation even if
//! the memory is never touched. A program opts in by installing [`Counting`].

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// No input may cause a single allocation of this size. It is reported before the kernel can kill
/// the process.
const HUGE: usize = 1 << 30;

thread_local! {
    static HELD: Cell<isize> = const { Cell::new(0) };
    static MOST: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator, with accounting.
pub struct Counting;

fn changed(by: isize) {
    // The thread-local is unavailable while the thread exits.
    let _ = HELD.try_with(|held| {
        held.set(held.get() + by);
        let _ = MOST.try_with(|most| most.set(most.get().max(held.get())));
    });
}

fn watch(size: usize) {
    if size > HUGE {
        super::drive::give_up(&format!("{size} bytes were asked for at once"));
    }
}

#[expect(
    unsafe_code,
    reason = "GlobalAlloc is unsafe; this only counts and delegates"
)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        watch(layout.size());
        changed(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        watch(layout.size());
        changed(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        changed(-(layout.size() as isize));
        unsafe { System.dealloc(at, layout) }
    }
    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        watch(size);
        changed(size as isize - layout.size() as isize);
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Resets this thread's peak, and returns its current usage.
pub fn begin() -> isize {
    let held = HELD.get();
    MOST.set(held);
    held
}

/// This thread's peak usage above `before`, or 0 without [`Counting`].
pub fn most_above(before: isize) -> usize {
    (MOST.get() - before).max(0) as usize
}
