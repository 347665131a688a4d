//! What the relay keeps in memory about the names that calls change.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tokio::sync::Notify;

use crate::nfs::call::{Name, Verifier};
use crate::nfs::status;

/// A client repeats an interrupted creation once the grace period has ended.
const VERIFIER_LIFETIME_MS: u64 = 120_000;
/// Further verifiers are not kept.
const MAX_VERIFIERS: usize = 4096;

/// Lets one call at a time change a name.
#[derive(Default)]
pub struct NameLocks {
    held: RefCell<BTreeSet<Name>>,
    released: Notify,
}

impl NameLocks {
    /// Takes all names at once. A call that fails never unlocks them, because its entry in the
    /// ledger is unfinished.
    pub async fn lock(&self, names: &[Name]) {
        while names.iter().any(|name| self.held.borrow().contains(name)) {
            self.released.notified().await;
        }
        self.held.borrow_mut().extend(names.iter().cloned());
    }

    pub fn unlock(&self, names: &[Name]) {
        for name in names {
            self.held.borrow_mut().remove(name);
        }
        self.released.notify_waiters();
    }
}

/// The client that creates a file. Clients behind NAT share an address, but not a host name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Creator {
    pub address: IpAddr,
    pub host_name: Option<Vec<u8>>,
}

struct Interrupted {
    verifier: Verifier,
    until_ms: u64,
}

/// The exclusive creations that a failover has interrupted (F7).
///
/// nfsd stores the verifier in the new file, and so recognises a repetition. Linux retransmits the
/// call, learns that its session is gone, and then repeats the creation with another verifier.
#[derive(Default)]
pub struct Creations(BTreeMap<(Creator, Name), Interrupted>);

impl Creations {
    /// The verifier of the creation that this client repeats.
    pub fn first_verifier(
        &mut self,
        now_ms: u64,
        creator: &Creator,
        name: &Name,
    ) -> Option<Verifier> {
        self.0.retain(|_, it| now_ms < it.until_ms);
        let key = (creator.clone(), name.clone());
        self.0.get(&key).map(|it| it.verifier)
    }

    pub fn on_reply(
        &mut self,
        now_ms: u64,
        creator: Creator,
        name: &Name,
        verifier: Verifier,
        status: Option<u32>,
    ) {
        let key = (creator, name.clone());
        match status {
            Some(status::BADSESSION) if self.0.len() < MAX_VERIFIERS => {
                let until_ms = now_ms + VERIFIER_LIFETIME_MS;
                self.0
                    .entry(key)
                    .or_insert(Interrupted { verifier, until_ms });
            }
            Some(status::GRACE | status::DELAY) | None => {}
            Some(_) => drop(self.0.remove(&key)),
        }
    }
}
