//! Which role may call which gRPC method. A method that is not listed is for admins only.

use proto_cluster::cluster::Principal;

use super::Peer;

/// The callers of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Any TLS client, with or without a certificate.
    Joiners,
    /// Any current identity, even if its certificate has expired.
    Renewers,
    /// Any current identity.
    Identities,
    /// Nodes and witnesses.
    Members,
    /// Storage nodes.
    Nodes,
    /// Gateways and admins. The handler binds the gateway's name to the certificate.
    Gateways,
    Admins,
}

/// The callers of the method with this HTTP path.
pub fn callers(path: &str) -> Callers {
    match path.strip_prefix("/md99.v1.").unwrap_or_default() {
        "Raft/Messages" => Callers::Members,
        "Notifiers/GetOutage" => Callers::Members,

        "Admin/Identify" | "Admin/Status" | "Control/Watch" => Callers::Identities,
        // What `events`, `iostat`, `top` and `list-sessions` read. None of it is secret.
        "Events/ListEvents" | "Gateway/Stats" | "Initiators/ListSessions" => Callers::Identities,
        "GatewayStatistics/Sample" | "MemberStatistics/Sample" => Callers::Identities,
        "ApiTokens/WhoAmI" => Callers::Identities,
        "Snapshots/GetCatalogue" | "Repositories/ListBackups" => Callers::Identities,
        // The handler binds the host's name to the certificate.
        "Hosts/ReportHost" | "Links/ReportLinks" => Callers::Identities,
        // A joining host may lack an admin identity. The handler requires one for the bandwidth.
        "Probes/Probe" => Callers::Identities,
        // It only carries a TLS connection to a remote gateway, which authorises each call itself.
        "Remote/Call" => Callers::Identities,

        "Control/RegisterGateway" => Callers::Gateways,
        "Control/OpenSession" => Callers::Gateways,
        "Control/CloseSession" => Callers::Gateways,
        "Control/RenewLease" => Callers::Gateways,
        "Control/ChangeSet" => Callers::Gateways,
        "Control/FinishRecovery" => Callers::Gateways,
        "Healing/Redefine" | "Healing/OpenForMaintenance" | "Healing/RecordScrub" => {
            Callers::Gateways
        }
        "Healing/RecordUnverified" => Callers::Gateways,

        "Partners/TakeOver" | "Partners/LastHeard" | "Forwarding/Link" => Callers::Gateways,
        "Partners/StepShare" | "HostRecords/Share" => Callers::Gateways,

        "Remote/Listen" | "Remote/Answer" | "Remote/SetRemoteExport" => Callers::Gateways,

        "Access/GetSecrets" => Callers::Gateways,
        "Reservations/StoreRecord" => Callers::Gateways,
        "Snapshots/Report" | "Backups/Report" => Callers::Gateways,

        "Disks/GetLoads" => Callers::Nodes,

        "Credentials/Join" => Callers::Joiners,
        "Credentials/Renew" | "Rotation/ConfirmCertificate" => Callers::Renewers,
        "Credentials/FetchAuthority" | "Credentials/ExchangeKeys" => Callers::Nodes,

        _ => Callers::Admins,
    }
}

impl Callers {
    /// Whether the role of `peer`, which has been admitted, allows the call.
    pub fn include(self, peer: &Peer) -> bool {
        let Some(principal) = peer.principal() else {
            return *peer == Peer::Plaintext;
        };
        match self {
            Self::Joiners | Self::Renewers | Self::Identities => true,
            Self::Members => principal.member_id().is_some(),
            Self::Nodes => matches!(principal, Principal::Node(_)),
            Self::Gateways => matches!(principal, Principal::Gateway(_) | Principal::Admin(_)),
            Self::Admins => matches!(principal, Principal::Admin(_)),
        }
    }

    /// Whether a member may make the call on another caller's behalf.
    pub fn may_be_relayed(self) -> bool {
        matches!(self, Self::Identities | Self::Gateways | Self::Admins)
    }
}
