//! Applies a volume's access list to logins, discovery and existing sessions.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proto_cluster::cluster::{Chap, ChapSecrets, SHARE_HOST_PREFIX, VolumeAccess};

/// Why a host may not log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The access list has no entry for the host.
    Unlisted,
    /// The host's entry does not cover its address.
    WrongNetwork,
    /// The entry's secret has not arrived yet.
    SecretPending,
    /// The gateway does not know the access list yet.
    ListPending,
    /// The host's terms changed while it logged in.
    ListChanged,
    /// The gateway cannot confirm that its access list and its keys are current.
    ListStale,
    /// The host is a share's server whose mount has ended.
    StaleMount,
    /// The session table is full.
    TooManySessions,
}

impl Denial {
    /// The reason, for the log.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Unlisted => {
                "the initiator is not on the access list; see `cluster allow-initiator`"
            }
            Self::WrongNetwork => "the initiator's address is outside the networks of its entry",
            Self::SecretPending => "no storage node has provided the CHAP secret yet",
            Self::ListPending => "the access list is not known yet",
            Self::ListChanged => "the access list changed during the login",
            Self::ListStale => {
                "the gateway cannot reach the cluster's leader, so its access list may be out of date"
            }
            Self::StaleMount => "it is an earlier mount of the share",
            Self::TooManySessions => "too many sessions",
        }
    }
}

/// The terms on which an initiator may log in. The default is those of a target without an access
/// list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The name of the entry that admits the initiator.
    pub entry: Option<String>,
    pub read_only: bool,
    /// Set if the initiator must authenticate.
    pub chap: Option<Chap>,
}

/// A volume's access list, with the CHAP credentials that are known.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    access: VolumeAccess,
    /// By entry name.
    credentials: BTreeMap<String, Chap>,
}

impl Policy {
    /// `secrets` is keyed by [`StoredChap::sealed`](proto_cluster::cluster::StoredChap::sealed).
    pub fn new(access: VolumeAccess, secrets: &BTreeMap<String, ChapSecrets>) -> Self {
        let credentials = access.entries.iter().filter_map(|entry| {
            let chap = entry.chap.as_ref()?;
            Some((
                entry.initiator.clone(),
                chap.with(secrets.get(&chap.sealed)?),
            ))
        });
        Self {
            credentials: credentials.collect(),
            access,
        }
    }

    /// Whether an entry's secrets are missing, so that its initiator has to wait.
    pub fn awaits_secrets(&self) -> bool {
        self.access
            .entries
            .iter()
            .filter(|entry| entry.chap.is_some())
            .count()
            > self.credentials.len()
    }

    /// Decides about a login.
    pub(crate) fn admit(&self, initiator: &str, address: IpAddr) -> Result<Grant, Denial> {
        // A stale mount must not write even if the volume is no longer a share (F2).
        if initiator.starts_with(SHARE_HOST_PREFIX) && self.access.entry(initiator).is_none() {
            return Err(Denial::StaleMount);
        }
        if !self.access.restricted {
            return Ok(Grant::default());
        }
        let entry = self.access.entry_for(initiator).ok_or(Denial::Unlisted)?;
        if !entry.covers(address) {
            return Err(Denial::WrongNetwork);
        }
        let chap = self.credentials.get(&entry.initiator).cloned();
        if entry.chap.is_some() && chap.is_none() {
            return Err(Denial::SecretPending);
        }
        Ok(Grant {
            entry: Some(entry.initiator.clone()),
            read_only: entry.read_only,
            chap,
        })
    }

    /// Whether discovery lists the target. Initiators discover without CHAP by default, so name and
    /// address decide.
    #[doc(hidden)]
    pub fn lists(&self, initiator: &str, address: IpAddr) -> bool {
        !self.access.restricted
            || self
                .access
                .entry_for(initiator)
                .is_some_and(|entry| entry.covers(address))
    }

    /// Whether a session that logged in under an earlier list continues, and notes the entry that
    /// now applies to it.
    ///
    /// A session ends if its entry is revoked, excludes its address or changes its right to write.
    /// It outlives the introduction of a list and a change of credentials, so that both can be
    /// rolled out host by host.
    pub(crate) fn keeps(&self, grant: &mut Grant, initiator: &str, address: IpAddr) -> bool {
        if grant
            .entry
            .as_ref()
            .is_some_and(|name| self.access.entry(name).is_none())
        {
            return false;
        }
        let Some(entry) = self.access.entry_for(initiator) else {
            return true;
        };
        grant.entry = Some(entry.initiator.clone());
        entry.covers(address) && entry.read_only == grant.read_only
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{AccessEntry, StoredChap};

    use super::*;

    const HERE: &str = "10.0.0.1";

    /// Entries as name, networks and whether read-only.
    fn policy(entries: &[(&str, &str, bool)]) -> Policy {
        let entries = entries
            .iter()
            .map(|&(name, networks, read_only)| AccessEntry {
                initiator: name.into(),
                networks: networks
                    .split_whitespace()
                    .map(|network| network.parse().unwrap())
                    .collect(),
                read_only,
                chap: None,
            });
        Policy::new(
            VolumeAccess {
                restricted: true,
                entries: entries.collect(),
            },
            &BTreeMap::new(),
        )
    }

    #[test]
    fn own_entry_overrides_the_entry_for_any_initiator() {
        let policy = policy(&[
            ("*", "10.0.0.0/8", true),
            ("iqn.a", "10.0.0.0/24 fd00::/8", false),
        ]);
        for (initiator, address, read_only) in [
            ("iqn.a", HERE, Some(false)),
            ("iqn.a", "::ffff:10.0.0.1", Some(false)),
            ("iqn.a", "fd00::1", Some(false)),
            ("iqn.a", "10.0.1.1", None),
            ("iqn.ab", "10.0.1.1", Some(true)),
            ("iqn.b", "11.0.0.1", None),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(
                policy
                    .admit(initiator, address)
                    .ok()
                    .map(|grant| grant.read_only),
                read_only,
                "{address}"
            );
            assert_eq!(policy.lists(initiator, address), read_only.is_some());
        }
    }

    #[test]
    fn mount_of_a_share_needs_an_entry_of_its_own() {
        let mount = format!("{SHARE_HOST_PREFIX}1");
        let denial = |policy: Policy| policy.admit(&mount, HERE.parse().unwrap()).err();
        assert_eq!(denial(Policy::default()), Some(Denial::StaleMount));
        assert_eq!(
            denial(policy(&[("*", "", false)])),
            Some(Denial::StaleMount)
        );
        assert_eq!(denial(policy(&[(&mount, "", false)])), None);
    }

    #[test]
    fn entry_without_its_secret_admits_no_login() {
        let mut policy = policy(&[("iqn.a", "", false)]);
        let chap = StoredChap {
            user: "u".into(),
            mutual_user: None,
            generated: false,
            sealed: "00".into(),
        };
        policy.access.entries[0].chap = Some(chap);
        assert!(policy.awaits_secrets());
        assert_eq!(
            policy.admit("iqn.a", HERE.parse().unwrap()).unwrap_err(),
            Denial::SecretPending
        );
    }

    #[test]
    fn session_ends_when_its_own_terms_are_withdrawn() {
        let own = ("iqn.a", "", false);
        let any = ("*", "", false);
        let other = ("iqn.b", "", false);
        // Successive lists, after a login without one. Only the last may end the session.
        type List<'a> = &'a [(&'a str, &'a str, bool)];
        let table: [(&[List], bool); 7] = [
            (&[&[other]], true),
            (&[&[other], &[own], &[own, other]], true),
            (&[&[any], &[any, own], &[own]], true),
            (&[&[own], &[other]], false),
            (&[&[any, own], &[any]], false),
            (&[&[("iqn.a", "", true)]], false),
            (&[&[own], &[("iqn.a", "10.1.0.0/16", false)]], false),
        ];
        for (lists, kept) in table {
            let mut grant = Grant::default();
            let keeps =
                |list: &&&[_]| policy(list).keeps(&mut grant, "iqn.a", HERE.parse().unwrap());
            assert_eq!(
                lists.iter().take_while(keeps).count(),
                lists.len() - usize::from(!kept),
                "{lists:?}"
            );
        }
    }
}
