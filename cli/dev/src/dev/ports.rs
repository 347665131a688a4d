//! Chooses loopback ports for a dev cluster. They lie below the ephemeral range, so that no
//! outgoing connection takes one while its process is down. One user's processes take ports in
//! turn, so that no two choose the same free ones.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use cli_tools::load::Rng;

use super::process::private_dir;
use crate::failure::{ErrorKind, Failure, Outcome};

/// The lowest port that is chosen automatically.
const LOWEST: u16 = 10_000;
/// The number of attempts to find consecutive free ports.
const TRIES: usize = 200;
/// How often, a millisecond apart, the lock on the next port is tried.
const LOCK_TRIES: usize = 1_000;

/// Checks that `addr` is free.
///
/// # Errors
/// If it cannot be bound. The error names `purpose`.
pub fn check_free(addr: SocketAddr, purpose: &str) -> Outcome {
    match TcpListener::bind(addr) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Err(Failure::new(format!(
            "port {} of {} is in use; it is needed for {purpose}",
            addr.port(),
            addr.ip()
        ))
        .next("stop the listening process, or choose other ports with --base-port and --portal (0 picks free ones)")
        .of_kind(ErrorKind::InUse)),
        Err(error) => Err(Failure::new(format!("cannot listen on {addr} for {purpose}: {error}"))),
    }
}

/// Returns the first of `count` consecutive free loopback ports outside the ephemeral range.
///
/// # Errors
/// If no such ports are found.
pub fn free_run(count: u16) -> Outcome<u16> {
    let highest = ephemeral_from().saturating_sub(count).max(LOWEST + 1);
    let seed = uuid::Uuid::new_v4().as_u64_pair().0;
    let mut rng = Rng::new(seed);
    let mut is_in_turn = true;
    for _ in 0..TRIES {
        let random = LOWEST + rng.below(u64::from(highest - LOWEST)) as u16;
        let claimed = is_in_turn.then(|| claim(count, highest, random)).flatten();
        is_in_turn = claimed.is_some();
        let base = claimed.unwrap_or(random);
        let free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if (base..base + count).all(free) {
            return Ok(base);
        }
    }
    Err(Failure::new(format!(
        "cannot find {count} consecutive free ports on 127.0.0.1"
    ))
    .next("name one with --base-port"))
}

/// Takes the next `count` ports from a counter that this user's processes share, and returns the
/// first. A new counter starts at `initial`, and it returns to [`LOWEST`] at `highest`. Returns
/// `None` if the counter cannot be used.
fn claim(count: u16, highest: u16, initial: u16) -> Option<u16> {
    let path = private_dir()?.join("next-port");
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .ok()?;
    (0..LOCK_TRIES).find(|_| {
        file.try_lock()
            .inspect_err(|_| std::thread::sleep(Duration::from_millis(1)))
            .is_ok()
    })?;
    let mut stored = [0; 2];
    let next = file
        .read_exact_at(&mut stored, 0)
        .map_or(initial, |()| u16::from_le_bytes(stored));
    let base = if (LOWEST..highest).contains(&next) {
        next
    } else {
        LOWEST
    };
    let written = file.write_all_at(&base.saturating_add(count).to_le_bytes(), 0);
    // Closing would not release the lock while a forked child holds the descriptor.
    let _ = file.unlock();
    written.ok().map(|()| base)
}

/// The first ephemeral port.
fn ephemeral_from() -> u16 {
    let range =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range
        .split_whitespace()
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(32_768)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_named_with_its_purpose() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = taken.local_addr().unwrap();
        let text = check_free(addr, "the data plane of node-1")
            .unwrap_err()
            .to_string();
        assert!(
            text.contains(&addr.port().to_string()) && text.contains("node-1"),
            "{text}"
        );
    }

    #[test]
    fn runs_that_are_chosen_at_once_do_not_overlap_although_none_is_bound() {
        let choosers =
            [(); 4].map(|()| std::thread::spawn(|| [(); 25].map(|()| free_run(20).unwrap())));
        let mut bases: Vec<u16> = choosers
            .into_iter()
            .flat_map(|chooser| chooser.join().unwrap())
            .collect();
        bases.sort_unstable();
        assert!(
            bases.windows(2).all(|pair| pair[1] - pair[0] >= 20),
            "{bases:?}"
        );
    }

    #[test]
    fn a_run_of_ports_is_free() {
        let base = free_run(8).unwrap();
        let listeners: Vec<_> = (base..base + 8)
            .map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap())
            .collect();
        assert_eq!(listeners.len(), 8);
    }
}
