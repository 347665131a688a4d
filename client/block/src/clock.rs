//! The client's clock. It uses boot time, which keeps running while the host is suspended, as
//! leases require (R3).

/// Milliseconds of CLOCK_BOOTTIME.
pub fn now_ms() -> u64 {
    now_us() / 1_000
}

/// Microseconds of the same clock.
pub fn now_us() -> u64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    u64::try_from(t.tv_sec).expect("boot time is positive") * 1_000_000 + t.tv_nsec as u64 / 1_000
}
