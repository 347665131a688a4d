//! Decides which peers are admitted. There is no I/O.

use proto_cluster::cluster::{
    CaRotation, ClusterView, Principal, Refused, Revocation, SecurityRefusal, TlsMode,
};
use proto_cluster::wall_clock::MAX_CLOCK_SKEW_MS;

use super::{Expect, Identity, Peer, date_time};

/// Why a peer is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error(
        "this cluster requires TLS, and the client connected in plaintext; \
         give it an identity with `cluster join`, or set `tls` in its configuration"
    )]
    Plaintext,
    #[error("the client presented no certificate; give it an identity with `cluster join`")]
    Anonymous,
    #[error(
        "the certificate of {principal} expired on {}, and the clock of the host that checked it says {}; \
         correct that clock, or let the certificate renew",
        date_time(*expired_unix_ms).date(), date_time(*now_unix_ms).date()
    )]
    Expired {
        principal: Principal,
        expired_unix_ms: u64,
        now_unix_ms: u64,
    },
    #[error(
        "{0} was removed from the cluster; to return, its host must join again with a new token"
    )]
    Removed(Principal),
    #[doc(hidden)]
    #[error("the connection of {0} was authenticated by a CA that has been replaced")]
    OldAuthority(Principal),
    #[error("{principal} may not {action}")]
    Forbidden {
        principal: Principal,
        action: String,
    },
    #[error("{found} answers at the address of {expected}")]
    WrongServer { expected: Expect, found: Principal },
}

impl Denied {
    /// `peer` may not do `action`, which begins with a verb.
    pub fn forbidden(peer: &Peer, action: impl Into<String>) -> Self {
        match peer {
            Peer::Plaintext => Self::Plaintext,
            Peer::Anonymous => Self::Anonymous,
            Peer::Known(identity) => Self::Forbidden {
                principal: identity.principal.clone(),
                action: action.into(),
            },
        }
    }
}

/// The part of the newest known view that decides admission.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Roster {
    pub revision: u64,
    secure: bool,
    members: Vec<Principal>,
    revoked: Vec<Revocation>,
    pub rotation: CaRotation,
}

impl Roster {
    pub fn of(view: &ClusterView) -> Self {
        // The host that adopts a node gets a certificate of that very revision.
        let replaced = view.membership.enrolments.iter().filter_map(|known| {
            Some(Revocation {
                principal: Principal::Node(known.id),
                revision: known.adopted_at?.saturating_sub(1),
            })
        });
        Self {
            revision: view.revision,
            secure: view.security.secure,
            members: view.members.iter().map(Principal::from).collect(),
            revoked: view
                .security
                .revoked
                .iter()
                .cloned()
                .chain(replaced)
                .collect(),
            rotation: view.security.rotation.clone().unwrap_or_default(),
        }
    }

    /// Adopts a newer roster. Returns true if more than the revision has changed.
    pub fn advance(&mut self, newer: Self) -> bool {
        self.revision = newer.revision;
        std::mem::replace(self, newer) != *self
    }

    /// Whether the identity is a member's that the roster lacks. Only then does its admission
    /// depend on the revision.
    pub fn is_unlisted(&self, identity: &Identity) -> bool {
        identity.principal.member_id().is_some() && !self.members.contains(&identity.principal)
    }

    /// A member that joined after this revision is not listed yet. It is admitted, because it may
    /// be the leader that brings this process up to date.
    fn has_removed(&self, identity: &Identity) -> bool {
        self.is_unlisted(identity) && self.revision >= identity.since
            || self
                .revoked
                .iter()
                .any(|r| r.principal == identity.principal && identity.since <= r.revision)
    }

    /// The start of a certificate's validity is not checked, so a host whose clock was reset keeps
    /// serving.
    pub fn admit(&self, mode: TlsMode, peer: &Peer, now_unix_ms: u64) -> Result<(), Denied> {
        match peer {
            // A member that has lost its credentials must not fall back to plaintext.
            Peer::Plaintext
                if mode == TlsMode::Required || (mode == TlsMode::Off && self.secure) =>
            {
                Err(Denied::Plaintext)
            }
            Peer::Plaintext => Ok(()),
            Peer::Anonymous => Err(Denied::Anonymous),
            Peer::Known(identity) if self.has_removed(identity) => {
                Err(Denied::Removed(identity.principal.clone()))
            }
            Peer::Known(identity) if identity.generation < self.rotation.oldest_generation => {
                Err(Denied::OldAuthority(identity.principal.clone()))
            }
            Peer::Known(Identity {
                principal,
                expires_unix_ms,
                ..
            }) if now_unix_ms > *expires_unix_ms => Err(Denied::Expired {
                principal: principal.clone(),
                expired_unix_ms: *expires_unix_ms,
                now_unix_ms,
            }),
            Peer::Known(_) => Ok(()),
        }
    }
}

/// Compares the clock of `host` with the issuing node's.
///
/// # Errors
/// A refusal if they differ by more than [`MAX_CLOCK_SKEW_MS`].
pub fn compare_clocks(
    host: &str,
    host_unix_ms: u64,
    node: &str,
    node_unix_ms: u64,
) -> Result<(), Refused> {
    if host_unix_ms.abs_diff(node_unix_ms) <= MAX_CLOCK_SKEW_MS {
        return Ok(());
    }
    Err(SecurityRefusal::ClockSkew {
        host: host.to_owned(),
        host_unix_ms,
        node: node.to_owned(),
        node_unix_ms,
    }
    .into())
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;

    use super::*;

    #[test]
    fn a_new_revision_alone_is_adopted_without_counting_as_a_change() {
        let mut roster = Roster::default();
        assert!(!roster.advance(Roster {
            revision: 5,
            ..Roster::default()
        }));
        assert_eq!(roster.revision, 5);
        let revoked = vec![Revocation {
            principal: Principal::Gateway("g".into()),
            revision: 6,
        }];
        assert!(roster.advance(Roster {
            revision: 6,
            revoked,
            ..Roster::default()
        }));
    }

    #[test]
    fn admission_follows_membership_revocations_and_expiry() {
        let gateway = || Principal::Gateway("g".into());
        let roster = Roster {
            revision: 10,
            secure: true,
            members: vec![Principal::Node(NodeId(1))],
            revoked: vec![Revocation {
                principal: gateway(),
                revision: 7,
            }],
            ..Roster::default()
        };
        for (principal, since, now, refused) in [
            (Principal::Node(NodeId(1)), 1, 100, None),
            (Principal::Node(NodeId(1)), 1, 101, Some("expired")),
            (Principal::Witness(NodeId(1)), 1, 0, Some("removed")),
            (Principal::Node(NodeId(2)), 10, 0, Some("removed")),
            (Principal::Node(NodeId(2)), 10, 101, Some("removed")),
            (Principal::Node(NodeId(2)), 11, 0, None),
            (gateway(), 7, 0, Some("removed")),
            (gateway(), 8, 0, None),
            (Principal::Admin("g".into()), 1, 0, None),
        ] {
            let peer = Peer::Known(Identity {
                cluster: Default::default(),
                principal,
                since,
                expires_unix_ms: 100,
                generation: 0,
            });
            match (roster.admit(TlsMode::Required, &peer, now), refused) {
                (Ok(()), None) => {}
                (Err(denied), Some(why)) if denied.to_string().contains(why) => {}
                (other, _) => panic!("{peer:?} at {now}: {other:?}"),
            }
        }
    }

    #[test]
    fn plaintext_is_admitted_only_until_tls_is_required() {
        let admits = |secure, mode| {
            Roster {
                secure,
                ..Roster::default()
            }
            .admit(mode, &Peer::Plaintext, 0)
            .is_ok()
        };
        assert!(
            admits(false, TlsMode::Off)
                && admits(false, TlsMode::Accept)
                && admits(true, TlsMode::Dial)
        );
        assert!(!admits(false, TlsMode::Required));
        assert!(!admits(true, TlsMode::Off), "the credentials were lost");
    }

    #[test]
    fn clock_error_gives_the_size_and_direction() {
        assert_eq!(compare_clocks("a", 0, "b", MAX_CLOCK_SKEW_MS), Ok(()));
        let error = compare_clocks("a", 0, "b", 3 * 86_400_000)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("the clock of a is 3 days behind that of b"),
            "{error}"
        );
    }
}
