//! Conversion of the messages in `membership.proto`.

use super::*;

impl TryFrom<pb::Applicant> for Applicant {
    type Error = BadMessage;
    fn try_from(pb: pb::Applicant) -> Checked<Self> {
        let applicant = Self {
            key: pb.key,
            host: filled(pb.host),
            members: all(pb.members)?,
        };
        applicant.check().map(|()| applicant)
    }
}
impl From<Applicant> for pb::Applicant {
    fn from(a: Applicant) -> Self {
        Self {
            key: a.key,
            host: a.host.unwrap_or_default(),
            members: into_all(a.members),
        }
    }
}

impl TryFrom<pb::NewMember> for NewMember {
    type Error = BadMessage;
    fn try_from(pb: pb::NewMember) -> Checked<Self> {
        Ok(Self {
            role: pb.role().try_into()?,
            name: pb.name,
            control_addr: pb.control_addr,
            data_addr: pb.data_addr,
        })
    }
}
impl From<NewMember> for pb::NewMember {
    fn from(m: NewMember) -> Self {
        let role = pb::Role::from(m.role).into();
        Self {
            name: m.name,
            role,
            control_addr: m.control_addr,
            data_addr: m.data_addr,
        }
    }
}

impl TryFrom<pb::PoolSettings> for PoolSettings {
    type Error = BadMessage;
    fn try_from(pb: pb::PoolSettings) -> Checked<Self> {
        let pb::PoolSettings {
            location,
            lvm,
            direct_io,
            require_mount,
            capacity,
        } = pb;
        Ok(Self {
            location: text("pool location", location)?,
            lvm,
            direct_io,
            require_mount,
            capacity: present(capacity),
        })
    }
}
impl From<PoolSettings> for pb::PoolSettings {
    fn from(s: PoolSettings) -> Self {
        let PoolSettings {
            location,
            lvm,
            direct_io,
            require_mount,
            capacity,
        } = s;
        Self {
            location,
            lvm,
            direct_io,
            require_mount,
            capacity: capacity.unwrap_or(0),
        }
    }
}

impl TryFrom<pb::AssignedClass> for AssignedClass {
    type Error = BadMessage;
    fn try_from(pb: pb::AssignedClass) -> Checked<Self> {
        check_name("pool name", &pb.pool)?;
        Ok(Self {
            node: NodeId(pb.node),
            class: read_class(&pb.pool_class)?,
            pool: pb.pool,
        })
    }
}
impl From<AssignedClass> for pb::AssignedClass {
    fn from(AssignedClass { node, pool, class }: AssignedClass) -> Self {
        Self {
            node: node.0,
            pool,
            pool_class: write_class(class),
        }
    }
}

impl TryFrom<pb::MembershipView> for MembershipView {
    type Error = BadMessage;
    fn try_from(pb: pb::MembershipView) -> Checked<Self> {
        let ids = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
        let enrolments = pb.enrolments.into_iter().map(|e| {
            let key = text("join key", e.key)?;
            let host = filled(text("host", e.host)?);
            Ok(Enrolment {
                id: NodeId(e.id),
                key,
                host,
                adopted_at: present(e.adopted_at),
            })
        });
        let duplicates = pb.duplicates.into_iter().map(|d| {
            let addrs = [
                text("address", d.first_addr)?,
                text("address", d.second_addr)?,
            ];
            Ok(DuplicateMember {
                node: NodeId(d.node),
                observer: NodeId(d.observer),
                addrs,
            })
        });
        let removed = pb.removed.into_iter().map(|r| {
            Ok(RemovedMember {
                id: NodeId(r.id),
                name: text("member name", r.name)?,
            })
        });
        let pool_changes = pb.pool_changes.into_iter().map(|c| {
            let added = c.added.map(PoolSettings::try_from).transpose()?;
            Ok(PoolChange {
                node: NodeId(c.node),
                name: text("pool name", c.name)?,
                added,
            })
        });
        Ok(Self {
            voters: ids(pb.voters),
            outgoing: ids(pb.outgoing),
            leaving: ids(pb.leaving),
            last_id: NodeId(pb.last_id),
            enrolments: enrolments.collect::<Checked<_>>()?,
            removed: removed.collect::<Checked<_>>()?,
            pool_changes: pool_changes.collect::<Checked<_>>()?,
            pool_classes: all(pb.pool_classes)?,
            duplicates: duplicates.collect::<Checked<_>>()?,
            shutting_down: pb
                .shutting_down
                .iter()
                .map(|daemon| {
                    daemon
                        .parse()
                        .map_err(|why: String| BadMessage::new("daemon", why))
                })
                .collect::<Checked<_>>()?,
        })
    }
}
impl From<MembershipView> for pb::MembershipView {
    fn from(v: MembershipView) -> Self {
        let ids = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
        let enrolment = |e: Enrolment| pb::MemberEnrolment {
            id: e.id.0,
            key: e.key,
            host: e.host.unwrap_or_default(),
            adopted_at: e.adopted_at.unwrap_or(0),
        };
        let duplicate = |DuplicateMember {
                             node,
                             observer,
                             addrs: [first_addr, second_addr],
                         }| pb::DuplicateMember {
            node: node.0,
            observer: observer.0,
            first_addr,
            second_addr,
        };
        let change = |c: PoolChange| pb::PoolChange {
            node: c.node.0,
            name: c.name,
            added: c.added.map(Into::into),
        };
        Self {
            voters: ids(v.voters),
            outgoing: ids(v.outgoing),
            leaving: ids(v.leaving),
            last_id: v.last_id.0,
            enrolments: v.enrolments.into_iter().map(enrolment).collect(),
            removed: v
                .removed
                .into_iter()
                .map(|r| pb::RemovedMember {
                    id: r.id.0,
                    name: r.name,
                })
                .collect(),
            pool_changes: v.pool_changes.into_iter().map(change).collect(),
            pool_classes: into_all(v.pool_classes),
            duplicates: v.duplicates.into_iter().map(duplicate).collect(),
            shutting_down: v.shutting_down.iter().map(Principal::path).collect(),
        }
    }
}
