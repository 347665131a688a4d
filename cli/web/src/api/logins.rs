//! Limits failed logins by the client's address. It only remembers answers of the cluster, and does
//! no I/O.
//!
//! A proxy gives all its clients one address. So a token that was accepted before is exempt, and a
//! client that repeats one revoked token counts once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto_cluster::cluster::ApiTokenStatus;

/// After this many different wrong tokens, an address must wait for the end of its window.
pub(super) const MAX_FAILURES: usize = 20;
const WINDOW: Duration = Duration::from_secs(60);
/// While this many addresses have failures, every other address must wait too.
const MAX_ADDRESSES: usize = 4096;
/// A further token replaces the token that was used least recently.
const MAX_ACCEPTED: usize = 1024;

/// The SHA-256 of a secret.
pub(super) type Hash = [u8; 32];

#[derive(Default)]
pub(super) struct Logins(Mutex<Memory>);

#[derive(Default)]
struct Memory {
    accepted: BTreeMap<Hash, Accepted>,
    refused: BTreeMap<IpAddr, Window>,
}

struct Accepted {
    used_at: Instant,
    status: ApiTokenStatus,
}

/// The tokens that were refused in one address's current window.
struct Window {
    end: Instant,
    tokens: BTreeSet<Hash>,
}

impl Logins {
    /// How long the address must wait before the cluster is asked about this token.
    pub fn delay(&self, address: IpAddr, token: &Hash, now: Instant) -> Option<Duration> {
        let mut memory = self.memory();
        if memory.accepted.contains_key(token) {
            return None;
        }
        memory.refused.retain(|_, window| window.end > now);
        match memory.refused.get(&client(address)) {
            Some(Window { end, tokens }) => (tokens.len() >= MAX_FAILURES).then(|| *end - now),
            None => (memory.refused.len() >= MAX_ADDRESSES).then_some(WINDOW),
        }
    }

    pub fn accept(&self, token: Hash, status: ApiTokenStatus, now: Instant) {
        let accepted = &mut self.memory().accepted;
        accepted.insert(
            token,
            Accepted {
                used_at: now,
                status,
            },
        );
        if accepted.len() > MAX_ACCEPTED
            && let Some(oldest) = accepted
                .iter()
                .min_by_key(|(_, known)| known.used_at)
                .map(|(hash, _)| *hash)
        {
            accepted.remove(&oldest);
        }
    }

    /// Returns true for the token's first refusal in the address's window.
    pub fn refuse(&self, address: IpAddr, token: Hash, now: Instant) -> bool {
        let mut memory = self.memory();
        memory.accepted.remove(&token);
        memory
            .refused
            .entry(client(address))
            .or_insert_with(|| Window {
                end: now + WINDOW,
                tokens: BTreeSet::new(),
            })
            .tokens
            .insert(token)
    }

    /// The cluster's last answer about a token, unless that was a refusal.
    pub fn last_accepted(&self, token: &Hash) -> Option<ApiTokenStatus> {
        self.memory()
            .accepted
            .get(token)
            .map(|known| known.status.clone())
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An IPv6 host can choose any address in its /64.
fn client(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_wrong_tokens_delay_one_network_until_its_window_ends() {
        let logins = Logins::default();
        let now = Instant::now();
        let [first, neighbour, other] =
            ["2001:db8::1", "2001:db8::2", "192.0.2.1"].map(|ip| ip.parse().unwrap());
        for _ in 0..2 * MAX_FAILURES {
            logins.refuse(first, [0; 32], now);
        }
        assert_eq!(logins.delay(first, &[99; 32], now), None);
        for guess in 0..MAX_FAILURES as u8 {
            logins.refuse(first, [guess; 32], now);
        }
        assert_eq!(logins.delay(neighbour, &[99; 32], now), Some(WINDOW));
        assert_eq!(logins.delay(other, &[99; 32], now), None);
        assert_eq!(logins.delay(first, &[99; 32], now + WINDOW), None);
    }
}
