//! Conversion of the gateways' reports and the cluster's status.

use super::options::{read_document, write_document};
use super::*;

/// A report is truncated and not refused, because it travels with a lease renewal.
fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_TEXT));
    text
}

/// The code that came beside `text`. An older daemon sends none.
fn code_of(text: &str, code: &str) -> Option<ReasonCode> {
    match (text, code) {
        ("", _) => None,
        (_, "") => Some(ReasonCode::recognise(text)),
        _ => Some(code.parse().unwrap_or(ReasonCode::Other)),
    }
}

fn code_word(code: Option<ReasonCode>) -> String {
    code.map(|code| code.to_string()).unwrap_or_default()
}

fn reasons(sent: Vec<pb::Reason>, most: usize) -> Vec<Reason> {
    sent.into_iter().take(most).map(Into::into).collect()
}

/// Waits that cannot be read are left out, like those of an older gateway.
fn waits(document: &[u8]) -> Vec<MirrorWait> {
    let mut waits: Vec<MirrorWait> = read_document("waits", document).unwrap_or_default();
    waits.retain(MirrorWait::is_bounded);
    waits.truncate(proto_base::limits::MAX_MIRRORS);
    waits
}

impl From<pb::Reason> for Reason {
    fn from(pb: pb::Reason) -> Self {
        Self {
            code: pb.code.parse().unwrap_or(ReasonCode::Other),
            cause: cut(pb.cause),
            next: filled(cut(pb.next)),
        }
    }
}
impl From<Reason> for pb::Reason {
    fn from(r: Reason) -> Self {
        Self {
            code: r.code.to_string(),
            cause: r.cause,
            next: r.next.unwrap_or_default(),
        }
    }
}

fn daemon(path: &str) -> Checked<Principal> {
    path.parse()
        .map_err(|why: String| BadMessage::new("daemon", why))
}

/// A build id is only displayed, so an invalid one counts as unknown.
fn build(id: String) -> Option<String> {
    let is_valid =
        (1..=MAX_NAME).contains(&id.len()) && id.bytes().all(|it| it.is_ascii_hexdigit());
    is_valid.then_some(id)
}

impl TryFrom<pb::HostReport> for HostReport {
    type Error = BadMessage;
    fn try_from(pb: pb::HostReport) -> Checked<Self> {
        Ok(Self {
            daemon: daemon(&pb.daemon)?,
            build: build(pb.build),
            sent_unix_ms: pb.sent_unix_ms,
            reasons: reasons(pb.reasons, MAX_WARNINGS),
        })
    }
}
impl From<HostReport> for pb::HostReport {
    fn from(h: HostReport) -> Self {
        Self {
            daemon: h.daemon.path(),
            build: h.build.unwrap_or_default(),
            sent_unix_ms: h.sent_unix_ms,
            reasons: into_all(h.reasons),
            shutdown: None,
            zone: String::new(),
        }
    }
}

impl TryFrom<pb::HostStatus> for HostStatus {
    type Error = BadMessage;
    fn try_from(pb: pb::HostStatus) -> Checked<Self> {
        Ok(Self {
            daemon: daemon(&pb.daemon)?,
            clock_ahead_ms: pb.clock_ahead_ms,
            reasons: reasons(pb.reasons, MAX_WARNINGS),
        })
    }
}
impl From<HostStatus> for pb::HostStatus {
    fn from(h: HostStatus) -> Self {
        Self {
            daemon: h.daemon.path(),
            clock_ahead_ms: h.clock_ahead_ms,
            reasons: into_all(h.reasons),
        }
    }
}

impl TryFrom<pb::ReplicaReport> for ReplicaReport {
    type Error = BadMessage;
    fn try_from(pb: pb::ReplicaReport) -> Checked<Self> {
        let condition = pb.condition().try_into()?;
        Ok(Self {
            replica: replica_id("replica", &pb.replica)?,
            condition,
            since_unix_ms: pb.since_unix_ms,
            regions_todo: pb.regions_todo,
            regions_total: pb.regions_total,
            bytes_copied: pb.bytes_copied,
            bytes_per_second: pb.bytes_per_second,
            eta_ms: present(pb.eta_ms),
            code: code_of(&pb.reason, &pb.code),
            reason: text("reason", pb.reason)?,
        })
    }
}
impl From<ReplicaReport> for pb::ReplicaReport {
    fn from(r: ReplicaReport) -> Self {
        let mut pb = Self {
            replica: r.replica.into(),
            condition: 0,
            since_unix_ms: r.since_unix_ms,
            regions_todo: r.regions_todo,
            regions_total: r.regions_total,
            bytes_copied: r.bytes_copied,
            bytes_per_second: r.bytes_per_second,
            eta_ms: r.eta_ms.unwrap_or(0),
            reason: r.reason,
            code: code_word(r.code),
        };
        pb.set_condition(r.condition.into());
        pb
    }
}

impl TryFrom<pb::MirrorReport> for MirrorReport {
    type Error = BadMessage;
    fn try_from(pb: pb::MirrorReport) -> Checked<Self> {
        Ok(Self {
            mirror: mirror_id("mirror", &pb.mirror)?,
            replicas: all(pb.replicas)?,
            waiting_code: code_of(&pb.waiting, &pb.waiting_code),
            set_version: pb.set_version.map(SetVersion),
            waiting: filled(text("waiting", pb.waiting)?),
            in_flight: pb.in_flight,
            dirty_regions: pb.dirty_regions,
            io: MirrorIo {
                oldest_ms: pb.oldest_ms,
                stalled_ms: pb.stalled_ms,
                slowest: Uuid::from_slice(&pb.slowest).ok().map(ReplicaId),
            },
        })
    }
}
impl From<MirrorReport> for pb::MirrorReport {
    fn from(m: MirrorReport) -> Self {
        Self {
            mirror: m.mirror.into(),
            replicas: into_all(m.replicas),
            waiting: m.waiting.unwrap_or_default(),
            waiting_code: code_word(m.waiting_code),
            set_version: m.set_version.map(|version| version.0),
            in_flight: m.in_flight,
            dirty_regions: m.dirty_regions,
            oldest_ms: m.io.oldest_ms,
            stalled_ms: m.io.stalled_ms,
            slowest: m.io.slowest.map(Into::into).unwrap_or_default(),
        }
    }
}

impl TryFrom<pb::SessionReport> for SessionReport {
    type Error = BadMessage;
    fn try_from(pb: pb::SessionReport) -> Checked<Self> {
        let report = Self {
            mirrors: all(pb.mirrors)?,
            blocked: filled(cut(pb.blocked)),
            warnings: pb
                .warnings
                .into_iter()
                .take(MAX_WARNINGS)
                .map(cut)
                .collect(),
            sent_unix_ms: pb.sent_unix_ms,
            locked: filled(cut(pb.locked)),
            reasons: reasons(pb.reasons, MAX_WARNINGS + 2),
            share: read_document("share", &pb.share).unwrap_or_default(),
            waits: waits(&pb.waits),
        };
        // Every sentence gets a reason, also in an older gateway's report.
        let reasons = report
            .blocked_reason()
            .into_iter()
            .chain(report.warning_reasons())
            .chain(report.locked_reason());
        let reasons = reasons.collect();
        Ok(Self { reasons, ..report })
    }
}
impl From<SessionReport> for pb::SessionReport {
    fn from(s: SessionReport) -> Self {
        Self {
            mirrors: into_all(s.mirrors),
            blocked: s.blocked.unwrap_or_default(),
            warnings: s.warnings,
            sent_unix_ms: s.sent_unix_ms,
            locked: s.locked.unwrap_or_default(),
            share: write_document(&s.share),
            waits: write_document(&s.waits),
            reasons: into_all(s.reasons),
        }
    }
}

impl TryFrom<pb::ClusterStatus> for ClusterStatus {
    type Error = BadMessage;
    fn try_from(pb: pb::ClusterStatus) -> Checked<Self> {
        Ok(Self {
            view: need("view", pb.view)?.try_into()?,
            stale: pb.stale,
            leader: present(pb.leader).map(NodeId),
            leader_since_unix_ms: present(pb.leader_since_unix_ms),
            term: pb.term,
            applied: pb.applied,
            members: pb
                .members
                .into_iter()
                .map(|m| MemberStatus {
                    id: NodeId(m.id),
                    up: m.up,
                    since_unix_ms: present(m.since_unix_ms),
                    software: m.software.map(Into::into),
                    matched: m.matched,
                })
                .collect(),
            gateways: pb
                .gateways
                .into_iter()
                .map(|g| GatewayStatus {
                    name: g.name,
                    heard_unix_ms: present(g.heard_unix_ms),
                    software: g.software.map(Into::into),
                })
                .collect(),
            sessions: pb
                .sessions
                .into_iter()
                .map(|s| {
                    Ok(SessionStatus {
                        volume: volume_id("volume", &s.volume)?,
                        epoch: Epoch(s.epoch),
                        heard_unix_ms: s.heard_unix_ms,
                        report: s
                            .report
                            .map(SessionReport::try_from)
                            .transpose()?
                            .unwrap_or_default(),
                    })
                })
                .collect::<Checked<Vec<_>>>()?,
            hosts: all(pb.hosts)?,
            builds: pb
                .builds
                .into_iter()
                .filter_map(|(path, id)| Some((daemon(&path).ok()?, build(id)?)))
                .collect(),
            network: match pb.network.as_slice() {
                [] => Default::default(),
                json => proto_cluster::json::from_document("network", json)?,
            },
            answered_by: NodeId(pb.answered_by),
            now_unix_ms: pb.now_unix_ms,
        })
    }
}
impl From<ClusterStatus> for pb::ClusterStatus {
    fn from(s: ClusterStatus) -> Self {
        Self {
            view: Some(s.view.into()),
            stale: s.stale,
            leader: s.leader.map_or(0, |id| id.0),
            term: s.term,
            applied: s.applied,
            members: s
                .members
                .into_iter()
                .map(|m| pb::MemberStatus {
                    id: m.id.0,
                    up: m.up,
                    since_unix_ms: m.since_unix_ms.unwrap_or(0),
                    software: m.software.map(Into::into),
                    matched: m.matched,
                })
                .collect(),
            gateways: s
                .gateways
                .into_iter()
                .map(|g| pb::GatewayStatus {
                    name: g.name,
                    heard_unix_ms: g.heard_unix_ms.unwrap_or(0),
                    software: g.software.map(Into::into),
                })
                .collect(),
            sessions: s
                .sessions
                .into_iter()
                .map(|s| pb::SessionStatus {
                    volume: s.volume.into(),
                    epoch: s.epoch.0,
                    heard_unix_ms: s.heard_unix_ms,
                    report: Some(s.report.into()),
                })
                .collect(),
            hosts: into_all(s.hosts),
            builds: s
                .builds
                .into_iter()
                .map(|(daemon, id)| (daemon.path(), id))
                .collect(),
            network: proto_cluster::json::to_document(&s.network),
            answered_by: s.answered_by.0,
            leader_since_unix_ms: s.leader_since_unix_ms.unwrap_or(0),
            now_unix_ms: s.now_unix_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(code: &str, reasons: Vec<pb::Reason>) -> SessionReport {
        let reason = "connection lost".into();
        let code = code.into();
        let replica = pb::ReplicaReport {
            replica: vec![2; 16],
            condition: 3,
            reason,
            code,
            ..Default::default()
        };
        let mirror = pb::MirrorReport {
            mirror: vec![1; 16],
            replicas: vec![replica],
            ..Default::default()
        };
        let locked = "g lacks its key; next: unlock it".into();
        pb::SessionReport {
            mirrors: vec![mirror],
            locked,
            reasons,
            ..Default::default()
        }
        .try_into()
        .unwrap()
    }

    #[test]
    fn a_report_has_codes_whichever_release_sent_it() {
        let codes =
            |report: &SessionReport| (report.mirrors[0].replicas[0].code, report.reasons[0].code);
        assert_eq!(
            codes(&received("", Vec::new())),
            (Some(ReasonCode::ConnectionLost), ReasonCode::KeyMissing)
        );
        let later = pb::Reason {
            code: "key-melted".into(),
            cause: "g lacks its key".into(),
            next: "unlock it".into(),
        };
        let report = received("disk-failing", vec![later]);
        assert_eq!(
            codes(&report),
            (Some(ReasonCode::DiskFailing), ReasonCode::Other)
        );
        assert_eq!(
            pb::SessionReport::from(report.clone()).try_into(),
            Ok(report)
        );
    }
}
