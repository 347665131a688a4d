//! Refusals about identities, certificates and TLS.

use super::Explanation;
use super::RefusalCode::*;
use super::explanation::refuse;
use crate::cluster::{NextStep, Objects, Principal};

/// A refusal about identities, certificates or the TLS mode.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum SecurityRefusal {
    /// A daemon has refused the caller's identity.
    Denied { denial: String },
    TokenWithoutTls,
    CertificateWithoutToken,
    UnknownJoinToken { id: String },
    ClockSkew { host: String, host_unix_ms: u64, node: String, node_unix_ms: u64 },
    /// By the joining host's clock, the node's certificate has expired.
    ClockAfterExpiry { error: String },

    // Admins.
    UnknownAdmin { admin: Principal },
    LastAdmin { admin: Principal },
    AdminExists { admin: Principal },
    JoinedWithoutAdmin,

    // Hosts that return.
    Removed { identity: String },
    InstallationReplaced,
    NotAwaitedByRotation { principal: Principal },
    RotationLacksQuorum,
    RotationLacksNode,
}

impl SecurityRefusal {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Denied { denial } => refuse(Denied, "access denied", denial),
            Self::TokenWithoutTls => {
                refuse(TlsMode, "token", "this cluster does not use TLS").step(NextStep::EnableTls)
            }
            Self::CertificateWithoutToken => refuse(
                TlsMode,
                "certificate",
                "the cluster already uses TLS, so a host needs a token to get one",
            )
            .step(NextStep::GetJoinToken),
            Self::UnknownJoinToken { id } => refuse(NotFound, "token", format!("there is no {id}"))
                .step(NextStep::list(Objects::JoinTokens)),
            Self::ClockSkew {
                host,
                host_unix_ms,
                node,
                node_unix_ms,
            } => {
                let skew = match host_unix_ms.abs_diff(node_unix_ms) / 60_000 {
                    minutes @ ..120 => format!("{minutes} minutes"),
                    minutes @ ..2880 => format!("{} hours", minutes / 60),
                    minutes => format!("{} days", minutes / 1440),
                };
                let direction = if host_unix_ms > node_unix_ms {
                    "ahead of"
                } else {
                    "behind"
                };
                let why = format!(
                    "the clock of {host} is {skew} {direction} that of {node}, and at most 5 minutes are allowed"
                );
                refuse(ClockSkew, "clock", why).step(NextStep::SetClock)
            }
            Self::ClockAfterExpiry { error } => refuse(ClockSkew, "clock", error),
            Self::UnknownAdmin { admin } => refuse(NotFound, admin, "there is no such identity")
                .step(NextStep::list(Objects::Admins)),
            Self::LastAdmin { admin } => {
                refuse(LastOne, admin, "it is the last one").step(NextStep::AddAdmin)
            }
            Self::AdminExists { admin } => {
                refuse(AdminExists, admin, "the name is taken").step(NextStep::ChooseName)
            }
            Self::JoinedWithoutAdmin => refuse(
                WrongState,
                "admin",
                "this host has already joined without that identity",
            ),
            Self::Removed { identity } => {
                refuse(Removed, identity, "it was removed from the cluster").step(NextStep::Rejoin)
            }
            Self::InstallationReplaced => {
                refuse(Removed, "join", "this installation was replaced or removed")
                    .step(NextStep::Rejoin)
            }
            Self::NotAwaitedByRotation { principal } => {
                let why = "it was removed, or has a certificate from the newest CA; `cluster status` names the identities that missed a rotation";
                refuse(Removed, principal, why).step(NextStep::CheckStatus)
            }
            Self::RotationLacksQuorum => not_switched("a majority of the voters"),
            Self::RotationLacksNode => not_switched("a storage node"),
        }
    }
}

fn not_switched(missing: &str) -> Explanation {
    let why = format!("{missing} must have switched to the new CA before the old one is dropped");
    refuse(Busy, "CA", why).step(NextStep::CheckStatus)
}
