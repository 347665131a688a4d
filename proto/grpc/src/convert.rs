//! Conversion between gRPC messages and the validated types of [`proto_cluster::cluster`]. Every
//! value from the network is checked here before it is used.

mod access;
mod backups;
mod encryption;
mod events;
mod failover;
mod healing;
mod membership;
mod options;
mod qos;
mod report;
mod resize;
mod scsi;
mod security;
mod snapshots;
mod stats;
mod volume;
mod write_path;

pub use crate::released::{refusal_to_status, status_to_refusal};
use proto_base::id::*;
pub use proto_cluster::check::{
    BadMessage, MAX_NAME, MAX_TEXT, check_name, cluster_id, mirror_id, replica_id, volume_id,
};
use proto_cluster::check::{Checked, RequestIdMessage, need, uuid};
use proto_cluster::cluster::*;
use proto_cluster::json::{Document, from_document, to_document};
use proto_cluster::level::{FeatureLevel, Software};
use uuid::Uuid;

pub use self::options::{optional, unless_default};
use crate::pb;

fn text(field: &'static str, text: String) -> Checked<String> {
    if text.len() > MAX_TEXT {
        return Err(BadMessage::new(
            field,
            format!("{} bytes, at most {MAX_TEXT} are allowed", text.len()),
        ));
    }
    Ok(text)
}

fn filled(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn present(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

fn all<P, T>(from: Vec<P>) -> Checked<Vec<T>>
where
    T: TryFrom<P, Error = BadMessage>,
{
    from.into_iter().map(T::try_from).collect()
}

fn into_all<T, P: From<T>>(from: Vec<T>) -> Vec<P> {
    from.into_iter().map(P::from).collect()
}

macro_rules! unit_enum {
    ($domain:ident, $pb:ident, $field:literal, [$($variant:ident $wire:ident),*]) => {
        impl From<$domain> for pb::$pb {
            fn from(value: $domain) -> Self {
                match value { $($domain::$variant => Self::$wire),* }
            }
        }
        impl TryFrom<pb::$pb> for $domain {
            type Error = BadMessage;
            fn try_from(value: pb::$pb) -> Checked<Self> {
                match value {
                    $(pb::$pb::$wire => Ok(Self::$variant),)*
                    pb::$pb::Unspecified => Err(BadMessage::new($field, "is not one of the known values")),
                }
            }
        }
    };
}
unit_enum!(SecretKind, SecretKind, "secret kind", [Passphrase Passphrase, KeyFile KeyFile, Command Command]);
unit_enum!(Role, Role, "role", [Node Node, Witness Witness]);
unit_enum!(Cause, Cause, "cause", [Rebuild Rebuild, Count Count, Move Move, Drain Drain, Rebalance Rebalance]);
unit_enum!(VolumeState, VolumeState, "volume state", [Creating Creating, Ready Ready, Deleting Deleting]);
unit_enum!(PreviousSession, PreviousSession, "previous session", [Never Never, Clean Clean, Unclean Unclean]);
unit_enum!(
    ReplicaCondition,
    ReplicaCondition,
    "replica condition",
    [InSync InSync, Joining Joining, Missing Missing, Refused Refused]
);

/// Never fails: the version is only displayed, so it is cut to [`MAX_NAME`] printable characters.
impl From<pb::Software> for Software {
    fn from(pb: pb::Software) -> Self {
        let version = pb
            .version
            .chars()
            .filter(char::is_ascii_graphic)
            .take(MAX_NAME)
            .collect();
        Self {
            level: FeatureLevel::from_wire(pb.level),
            version,
        }
    }
}
impl From<Software> for pb::Software {
    fn from(s: Software) -> Self {
        Self {
            version: s.version,
            level: s.level.0.into(),
        }
    }
}

/// The software of a message's sender, which md99 0.1.0 leaves out.
pub fn sender_software(pb: Option<pb::Software>) -> Software {
    pb.map_or_else(Software::unreported, Software::from)
}

impl TryFrom<pb::Member> for Member {
    type Error = BadMessage;
    fn try_from(pb: pb::Member) -> Checked<Self> {
        check_name("member name", &pb.name)?;
        if pb.id == 0 {
            return Err(BadMessage::new("member id", "is 0, ids begin with 1"));
        }
        let role = pb.role().try_into()?;
        Ok(Self {
            id: NodeId(pb.id),
            role,
            name: pb.name,
            control_addr: text("control address", pb.control_addr)?,
            data_addr: text("data address", pb.data_addr)?,
        })
    }
}
impl From<Member> for pb::Member {
    fn from(m: Member) -> Self {
        let mut pb = Self {
            id: m.id.0,
            name: m.name,
            role: 0,
            control_addr: m.control_addr,
            data_addr: m.data_addr,
        };
        pb.set_role(m.role.into());
        pb
    }
}

impl TryFrom<pb::ClusterDefinition> for ClusterDefinition {
    type Error = BadMessage;
    fn try_from(pb: pb::ClusterDefinition) -> Checked<Self> {
        check_name("cluster name", &pb.name)?;
        Ok(Self {
            id: cluster_id("cluster id", &pb.cluster)?,
            name: pb.name,
            members: all(pb.members)?,
        })
    }
}
impl From<ClusterDefinition> for pb::ClusterDefinition {
    fn from(d: ClusterDefinition) -> Self {
        Self {
            cluster: d.id.into(),
            name: d.name,
            members: into_all(d.members),
        }
    }
}

impl TryFrom<pb::Pool> for Pool {
    type Error = BadMessage;
    fn try_from(pb: pb::Pool) -> Checked<Self> {
        check_name("pool name", &pb.name)?;
        Ok(Self {
            node: NodeId(pb.node),
            name: pb.name,
            kind: text("pool kind", pb.kind)?,
            path: text("pool path", pb.path)?,
            capacity: pb.capacity,
            free: pb.free,
            detail: pb.detail.map(PoolDetail::try_from).transpose()?,
        })
    }
}
impl From<Pool> for pb::Pool {
    fn from(p: Pool) -> Self {
        Self {
            node: p.node.0,
            name: p.name,
            kind: p.kind,
            path: p.path,
            capacity: p.capacity,
            free: p.free,
            detail: p.detail.map(Into::into),
        }
    }
}

fn read_class(name: &str) -> Checked<PoolClass> {
    if name.is_empty() {
        return Ok(PoolClass::Auto);
    }
    name.parse()
        .map_err(|why: &str| BadMessage::new("class", why.to_owned()))
}

fn write_class(class: PoolClass) -> String {
    class.name().unwrap_or_default().to_owned()
}

impl TryFrom<pb::PoolDetail> for PoolDetail {
    type Error = BadMessage;
    fn try_from(pb: pb::PoolDetail) -> Checked<Self> {
        let texts = |field, all: Vec<String>| {
            all.into_iter()
                .map(|one| text(field, one))
                .collect::<Checked<_>>()
        };
        Ok(Self {
            extent_bytes: pb.extent_bytes,
            closed: pb.closed,
            on_failing_disk: pb.on_failing_disk,
            problems: texts("pool problem", pb.problems)?,
            notes: texts("pool note", pb.notes)?,
            reasons: pb.reasons.into_iter().map(Into::into).collect(),
            physical_bytes: pb.physical_bytes,
            class: read_class(&pb.pool_class)?,
            spare_areas: pb
                .spare_areas
                .iter()
                .map(|id| replica_id("spare area", id))
                .collect::<Checked<_>>()?,
        })
    }
}
impl From<PoolDetail> for pb::PoolDetail {
    fn from(d: PoolDetail) -> Self {
        let PoolDetail {
            extent_bytes,
            closed,
            problems,
            notes,
            reasons,
            physical_bytes,
            spare_areas,
            on_failing_disk,
            class,
        } = d;
        let reasons = into_all(reasons);
        let spare_areas = into_all(spare_areas);
        Self {
            extent_bytes,
            closed,
            problems,
            notes,
            reasons,
            physical_bytes,
            spare_areas,
            pool_class: write_class(class),
            on_failing_disk,
        }
    }
}

impl TryFrom<pb::GatewayInfo> for GatewayInfo {
    type Error = BadMessage;
    fn try_from(pb: pb::GatewayInfo) -> Checked<Self> {
        check_name("gateway name", &pb.name)?;
        Ok(Self {
            name: pb.name,
            control_addr: text("control address", pb.control_addr)?,
            portal: text("portal", pb.portal)?,
            nvme_portal: pb
                .nvme_portal
                .map(|portal| text("NVMe portal", portal))
                .transpose()?,
        })
    }
}
impl From<GatewayInfo> for pb::GatewayInfo {
    fn from(g: GatewayInfo) -> Self {
        Self {
            name: g.name,
            control_addr: g.control_addr,
            portal: g.portal,
            nvme_portal: g.nvme_portal,
        }
    }
}

impl TryFrom<pb::ClusterView> for ClusterView {
    type Error = BadMessage;
    fn try_from(pb: pb::ClusterView) -> Checked<Self> {
        Ok(Self {
            id: cluster_id("cluster id", &pb.cluster)?,
            name: pb.name,
            revision: pb.revision,
            stale: pb.stale,
            feature_level: FeatureLevel::from_wire(pb.feature_level),
            members: all(pb.members)?,
            pools: all(pb.pools)?,
            gateways: all(pb.gateways)?,
            backups: backups::read(&pb.backups, &pb.later_jobs)?,
            volumes: all(pb.volumes)?,
            trash_ms: pb.trash_ms,
            iqn_prefix: match pb.iqn_prefix.as_str() {
                "" => IqnPrefix::default(),
                text => text
                    .parse()
                    .map_err(|why: String| BadMessage::new("IQN prefix", why))?,
            },
            membership: pb.membership.unwrap_or_default().try_into()?,
            security: pb.security.unwrap_or_default().try_into()?,
            healing: pb.healing.unwrap_or_default().try_into()?,
        })
    }
}
impl From<ClusterView> for pb::ClusterView {
    fn from(v: ClusterView) -> Self {
        let (backups, later_jobs) = backups::write(v.backups);
        Self {
            cluster: v.id.into(),
            name: v.name,
            revision: v.revision,
            stale: v.stale,
            feature_level: v.feature_level.0.into(),
            members: into_all(v.members),
            pools: into_all(v.pools),
            gateways: into_all(v.gateways),
            backups,
            later_jobs,
            volumes: into_all(v.volumes),
            iqn_prefix: v.iqn_prefix.to_string(),
            trash_ms: v.trash_ms,
            membership: Some(v.membership.into()),
            security: Some(v.security.into()),
            healing: Some(v.healing.into()),
        }
    }
}

impl RequestIdMessage for pb::RequestId {
    fn check(self) -> Checked<RequestId> {
        Ok(RequestId {
            id: uuid("request id", &self.id)?,
            since: self.since,
        })
    }
}
impl From<RequestId> for pb::RequestId {
    fn from(r: RequestId) -> Self {
        Self {
            id: r.id.as_bytes().to_vec(),
            since: r.since,
        }
    }
}

impl TryFrom<pb::OpenSessionReply> for OpenedSession {
    type Error = BadMessage;
    fn try_from(pb: pb::OpenSessionReply) -> Checked<Self> {
        let previous = pb.previous().try_into()?;
        Ok(Self {
            epoch: Epoch(pb.epoch),
            volume: need("volume", pb.volume)?.try_into()?,
            old_lease_ms: pb.old_lease_ms,
            previous,
            revision: pb.revision,
        })
    }
}
impl From<OpenedSession> for pb::OpenSessionReply {
    fn from(o: OpenedSession) -> Self {
        let mut pb = Self {
            epoch: o.epoch.0,
            volume: Some(o.volume.into()),
            old_lease_ms: o.old_lease_ms,
            previous: 0,
            revision: o.revision,
        };
        pb.set_previous(o.previous.into());
        pb
    }
}

impl TryFrom<pb::SessionRenewal> for SessionRenewal {
    type Error = BadMessage;
    fn try_from(pb: pb::SessionRenewal) -> Checked<Self> {
        Ok(Self {
            volume: volume_id("volume", &pb.volume)?,
            epoch: Epoch(pb.epoch),
            // The report is only displayed, so an unknown value from a newer gateway must not end
            // its lease.
            report: pb.report.and_then(|report| report.try_into().ok()),
        })
    }
}
impl From<SessionRenewal> for pb::SessionRenewal {
    fn from(s: SessionRenewal) -> Self {
        Self {
            volume: s.volume.into(),
            epoch: s.epoch.0,
            report: s.report.map(Into::into),
        }
    }
}

impl TryFrom<pb::RenewLeaseReply> for Renewals {
    type Error = BadMessage;
    fn try_from(pb: pb::RenewLeaseReply) -> Checked<Self> {
        Ok(Self {
            results: all(pb.results)?,
            has_reports: pb.has_reports,
            revision: pb.revision,
        })
    }
}
impl From<Renewals> for pb::RenewLeaseReply {
    fn from(r: Renewals) -> Self {
        Self {
            results: into_all(r.results),
            revision: r.revision,
            has_reports: r.has_reports,
        }
    }
}

impl TryFrom<pb::RenewalResult> for RenewalResult {
    type Error = BadMessage;
    fn try_from(pb: pb::RenewalResult) -> Checked<Self> {
        let outcome = if pb.lease_ms > 0 {
            RenewalOutcome::Granted {
                lease_ms: pb.lease_ms,
            }
        } else {
            RenewalOutcome::Refused {
                current: pb.current.map(VolumeSession::try_from).transpose()?,
            }
        };
        Ok(Self {
            volume: volume_id("volume", &pb.volume)?,
            epoch: Epoch(pb.epoch),
            outcome,
        })
    }
}
impl From<RenewalResult> for pb::RenewalResult {
    fn from(r: RenewalResult) -> Self {
        let (lease_ms, current) = match r.outcome {
            RenewalOutcome::Granted { lease_ms } => (lease_ms, None),
            RenewalOutcome::Refused { current } => (0, current.map(Into::into)),
        };
        Self {
            volume: r.volume.into(),
            epoch: r.epoch.0,
            lease_ms,
            current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abridged::{abridge_view, complete_view};

    fn volume() -> VolumeInfo {
        let replica = |n: u128| ReplicaInfo {
            id: ReplicaId(Uuid::from_u128(n)),
            node: NodeId(n as u64),
            pool: "p1".into(),
            ready: n != 2,
            failure: (n == 2).then(|| "disk full".into()),
        };
        VolumeInfo {
            id: VolumeId(Uuid::from_u128(1)),
            name: "tank".into(),
            size: 1 << 30,
            replicas: 3,
            chunk_size: 1 << 18,
            min_in_sync: 1,
            write_cache: true,
            state: VolumeState::Ready,
            mirrors: vec![MirrorInfo {
                id: MirrorId(Uuid::from_u128(2)),
                healing: Default::default(),
                size: 1 << 30,
                replicas: vec![replica(1), replica(2), replica(3)],
                in_sync: InSyncSet {
                    version: SetVersion(4),
                    members: vec![ReplicaId(Uuid::from_u128(1)), ReplicaId(Uuid::from_u128(3))],
                    awaited: vec![ReplicaId(Uuid::from_u128(2))],
                },
            }],
            export: Some("gateway-1".into()),
            session: VolumeSession {
                epoch: Epoch(7),
                state: SessionState::Closed {
                    gateway: "gateway-1".into(),
                    clean: false,
                },
                settled: false,
                remote_lease_ms: None,
            },
            recover_unix_ms: Some(5),
            resync_limit: Some(7),
            resize: VolumeResize {
                target: Some(1 << 40),
                grown: true,
                ..Default::default()
            },
            options: Default::default(),
            lifecycle: Lifecycle {
                hidden: true,
                protected: true,
                claim: Some("tool".into()),
                import_incomplete: true,
                ..Lifecycle::default()
            },
            snapshots: VolumeSnapshots {
                catalogue: 9,
                stored: 8,
                count: 2,

                ..Default::default()
            },
            created_unix_ms: 6,
            access: Default::default(),
            healing: Default::default(),
        }
    }

    #[test]
    fn a_volume_survives_the_wire() {
        assert_eq!(
            VolumeInfo::try_from(pb::Volume::from(volume())),
            Ok(volume())
        );
    }

    #[test]
    fn an_abridged_view_is_completed_from_the_previous_one() {
        let view = |volumes: [(u128, &str); 3]| {
            let named = |(id, name): (u128, &str)| VolumeInfo {
                id: VolumeId(Uuid::from_u128(id)),
                name: name.into(),
                ..volume()
            };
            ClusterView {
                volumes: volumes.map(named).into(),
                ..ClusterView::default()
            }
        };
        let old = view([(1, "deleted"), (2, "same"), (4, "old")]);
        let new = view([(2, "same"), (3, "created"), (4, "renamed")]);
        let message = abridge_view(&new, &old);
        assert!(
            message
                .volumes
                .iter()
                .map(|volume| &volume.name)
                .eq(["", "created", "renamed"])
        );
        assert!(complete_view(message.clone(), &ClusterView::default()).is_err());
        assert_eq!(complete_view(message, &old), Ok(new.clone()));
        assert_eq!(
            abridge_view(&new, &ClusterView::default()),
            pb::ClusterView::from(new.clone())
        );
        assert_eq!(
            complete_view(new.clone().into(), &old),
            Ok(new),
            "an older member sends whole views"
        );
    }

    #[test]
    fn every_refusal_survives_a_grpc_status() {
        let set = volume().mirrors[0].in_sync.clone();
        let cases = [
            Refusal::NotLeader { leader: None },
            Refusal::NotLeader {
                leader: Some((NodeId(3), "127.0.0.1:7400".into())),
            },
            Refusal::unavailable("no quorum"),
            Refusal::not_found(ObjectKind::Volume, "tank"),
            Refusal::AlreadyExists {
                kind: ObjectKind::Gateway,
                name: "g".into(),
            },
            Refusal::InUse {
                volume: "tank".into(),
                gateway: "g".into(),
                epoch: Epoch(3),
            },
            Refusal::Superseded {
                volume: "tank".into(),
                gateway: String::new(),
                epoch: Epoch(3),
            },
            Refusal::SetChanged {
                mirror: MirrorId(Uuid::from_u128(2)),
                current: set,
            },
            Refusal::TooFewNodes {
                wanted: 3,
                available: 2,
            },
            Refusal::NoSpace {
                place: "pool p1 of node n".into(),
                wanted: 2,
                available: 1,
            },
            Refusal::invalid("size", "is 0"),
            Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: "tank".into(),
                state: "creating".into(),
            },
            Refusal::Forgotten { revision: 9 },
            Refusal::Rejudge { epoch: Epoch(1) },
            Refusal::OtherCluster {
                ours: ClusterId(Uuid::from_u128(1)),
                theirs: ClusterId(Uuid::from_u128(2)),
            },
        ];
        for refusal in cases {
            assert_eq!(
                status_to_refusal(&refusal_to_status(refusal.clone())),
                Some(refusal)
            );
        }
        assert_eq!(
            status_to_refusal(&tonic::Status::internal("elsewhere")),
            None
        );
    }

    #[test]
    fn invalid_messages_are_refused() {
        let mut short = pb::Volume::from(volume());
        short.id.pop();
        assert_eq!(VolumeInfo::try_from(short).unwrap_err().field, "volume id");
        let mut unsorted = pb::Volume::from(volume());
        unsorted.mirrors[0]
            .in_sync
            .as_mut()
            .unwrap()
            .members
            .reverse();
        assert_eq!(
            VolumeInfo::try_from(unsorted).unwrap_err().field,
            "set members"
        );
        let mut unknown = pb::Volume::from(volume());
        unknown.state = 99;
        assert_eq!(
            VolumeInfo::try_from(unknown).unwrap_err().field,
            "volume state"
        );
        let gateway = |len| pb::GatewayInfo {
            name: "g".into(),
            portal: "x".repeat(len),
            ..Default::default()
        };
        assert!(GatewayInfo::try_from(gateway(MAX_TEXT)).is_ok());
        assert_eq!(
            GatewayInfo::try_from(gateway(MAX_TEXT + 1))
                .unwrap_err()
                .field,
            "portal"
        );
    }

    #[test]
    fn security_enums_have_the_numbers_of_their_messages() {
        let roles = [TokenRole::Node, TokenRole::Client].map(i32::from);
        assert_eq!(
            roles,
            [pb::TokenRole::Node, pb::TokenRole::Client].map(i32::from)
        );
        let modes = [
            TlsMode::Off,
            TlsMode::Accept,
            TlsMode::Dial,
            TlsMode::Required,
        ]
        .map(i32::from);
        let messages = [
            pb::TlsMode::Off,
            pb::TlsMode::Accept,
            pb::TlsMode::Dial,
            pb::TlsMode::Required,
        ];
        assert_eq!(modes, messages.map(i32::from));
    }

    #[test]
    fn an_unknown_report_does_not_end_a_lease() {
        let report = pb::SessionReport {
            mirrors: vec![pb::MirrorReport::default()],
            ..Default::default()
        };
        let renewal = pb::SessionRenewal {
            volume: volume().id.into(),
            epoch: 7,
            report: Some(report),
        };
        let understood = SessionRenewal {
            volume: volume().id,
            epoch: Epoch(7),
            report: None,
        };
        assert_eq!(SessionRenewal::try_from(renewal), Ok(understood));
    }
}
