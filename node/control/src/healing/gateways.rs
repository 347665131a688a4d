//! Replaces lost gateways. A host must not be left at a portal that never serves its volume again:
//!
//! | The lost gateway is | It is replaced after |
//! |---|---|
//! | the owner of a volume that admits no host, or whose hosts use a floating address | [`LOST_AFTER_MS`] |
//! | the owner of an iSCSI volume that admits any host; it redirects its hosts when it returns | [`LOST_AFTER_MS`] |
//! | the owner of another iSCSI volume | `rebuild-after` |
//! | the owner of another NVMe volume, because NVMe has no redirect | never |
//! | the partner of an owner that is up | `rebuild-after` |
//!
//! An owner whose partner is up is left to that partner. An encrypted volume and a live restore are
//! left alone, because no gateway can pass on a key or a repository. So is the volume of a remote
//! gateway, which is expected to be away.

use std::collections::BTreeMap;

use node_metadata::state::partners::PartnersCommand;
use proto_base::limits::LEASE_MS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_placement::observed::volumes;
pub(crate) use proto_placement::pairs::can_take_hosts;
use proto_placement::pairs::choose_partner;
use proto_placement::verdict::{judge, strands_hosts};

/// A gateway is up while its last renewal is newer than this.
const UP_WITHIN_MS: u64 = LEASE_MS / 2;
/// A gateway that is down for this long is lost. It outlasts a restart of the process.
const LOST_AFTER_MS: u64 = 10_000;
/// A longer gap between two steps means that this process was paused, so it counts as no more
/// absence than this.
const MAX_STEP_MS: u64 = 2_000;
/// Most replacements in one step. Further volumes wait, so that they spread over the gateways.
const MAX_PER_STEP: usize = 16;

/// Its only state is timers, so a new leader times absences from the start.
#[derive(Debug, Default)]
pub struct GatewayReplacer {
    stepped_at: Option<u64>,
    /// How long each gateway that is not up has been down.
    down_ms: BTreeMap<String, u64>,
}

impl GatewayReplacer {
    /// Returns the commands to propose. `now_ms` never goes back. A command may be refused or lost.
    pub fn step(&mut self, now_ms: u64, status: &ClusterStatus) -> Vec<PartnersCommand> {
        let elapsed_ms = self
            .stepped_at
            .replace(now_ms)
            .map_or(0, |last| (now_ms - last).min(MAX_STEP_MS));
        let earlier = std::mem::take(&mut self.down_ms);
        for gateway in &status.gateways {
            if gateway
                .heard_unix_ms
                .is_none_or(|heard| status.now_unix_ms.saturating_sub(heard) >= UP_WITHIN_MS)
            {
                let total = earlier
                    .get(&gateway.name)
                    .map_or(0, |known| known + elapsed_ms);
                self.down_ms.insert(gateway.name.clone(), total);
            }
        }
        if self.down_ms.is_empty() || status.view.feature_level < FeatureLevel::GATEWAY_REPLACEMENT
        {
            return Vec::new();
        }
        volumes(&status.view)
            .filter_map(|volume| self.replacement(status, volume))
            .take(MAX_PER_STEP)
            .collect()
    }

    fn is_down_for(&self, gateway: &str, span_ms: u64) -> bool {
        self.down_ms
            .get(gateway)
            .is_some_and(|down_ms| *down_ms >= span_ms.max(LOST_AFTER_MS))
    }

    fn replacement(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Option<PartnersCommand> {
        let view = &status.view;
        let owner = volume.export.as_deref()?;
        let kept = if self.down_ms.contains_key(owner) {
            None
        } else {
            volume.partner()
        };
        let lost = kept.unwrap_or(owner);
        if !self.is_down_for(lost, LOST_AFTER_MS) || needs_its_gateway(volume) {
            return None;
        }
        let lost = view.gateway(lost).filter(|gateway| !gateway.is_remote())?;
        let is_planned = view.is_gateway_in_maintenance(lost);
        let is_unlisted = !is_planned && volume.access.entries.is_empty();
        let is_overdue = !is_planned
            && view
                .healing
                .settings
                .rebuild_after_ms
                .is_some_and(|limit_ms| self.is_down_for(&lost.name, limit_ms));
        let is_due = if lost.name == owner {
            volume
                .partner()
                .is_none_or(|partner| self.is_down_for(partner, LOST_AFTER_MS))
                && (ties_no_host(volume) || (is_unlisted || is_overdue) && hosts_can_follow(volume))
        } else {
            is_overdue
        };
        if !is_due {
            return None;
        }
        let able = view
            .gateways
            .iter()
            .filter(|it| !self.down_ms.contains_key(&it.name))
            .filter(|it| can_take_hosts(status, volume, lost, it));
        let mut up: Vec<&str> = able.map(|gateway| gateway.name.as_str()).collect();
        // The volume waits for its own gateway rather than move out of its hosts' reach.
        up.retain(|name| !strands_hosts(view, &status.network, &lost.name, name));
        judge(view, &status.network).keep_best_gateways(&mut up);
        let choice = GatewayChoice {
            view,
            up: &up,
            here: &[],
            floating: volume.options.failover.floating_ip,
        };
        let successor = if lost.name == owner {
            choice.owner()?
        } else {
            choose_partner(status, choice, view.gateway(owner)?)?
        };
        Some(PartnersCommand::Replace {
            volume: volume.id,
            expected: volume.gateways().map(str::to_owned).collect(),
            lost: lost.name.clone(),
            successor: successor.name.clone(),
        })
    }
}

/// No gateway can pass on a key or a repository.
pub(crate) fn needs_its_gateway(volume: &VolumeInfo) -> bool {
    volume.options.encryption.is_encrypted() || volume.snapshots.restore.is_some()
}

/// Whether the volume's hosts find a new owner while the old one runs.
pub(crate) fn hosts_can_follow(volume: &VolumeInfo) -> bool {
    volume.protocol() == Protocol::Iscsi || ties_no_host(volume)
}

/// Whether no host depends on the address of the volume's owner.
fn ties_no_host(volume: &VolumeInfo) -> bool {
    let is_floating = volume.options.failover.floating_ip.is_some() && volume.partner().is_none();
    is_floating || volume.access.restricted && volume.access.entries.is_empty()
}

#[cfg(test)]
mod tests {
    use node_metadata::state::fixtures::Bench;
    use proto_base::id::NodeId;
    use proto_cluster::level::Software;
    use proto_cluster::network::{BrokenLink, LinkFault, Port};

    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// Gateways `a` to `c` have network portals on hosts of their own. `a` exports the volume, and
    /// only `down` is down.
    fn cluster(down: &str) -> ClusterStatus {
        let mut status = ClusterStatus {
            view: Bench::ready().machine.view(false),
            ..Default::default()
        };
        status.view.feature_level = FeatureLevel::GATEWAY_REPLACEMENT;
        status.view.healing.settings.rebuild_after_ms = Some(MINUTE_MS);
        status.view.volumes[0].export = Some("a".into());
        status.view.gateways.clear();
        for (host, name) in (1..).zip(["a", "b", "c"]) {
            let at = |port: u16| format!("10.9.0.{host}:{port}");
            let control_addr = at(7410);
            let portal = at(3260);
            let nvme_portal = Some(at(4420));
            status.view.gateways.push(GatewayInfo {
                name: name.into(),
                control_addr,
                portal,
                nvme_portal,
            });
            let heard_unix_ms = (name != down).then_some(0);
            let software = Some(Software::current());
            status.gateways.push(GatewayStatus {
                name: name.into(),
                heard_unix_ms,
                software,
            });
        }
        status
    }

    /// The first replacement within two minutes, and its time.
    fn outcome(status: &ClusterStatus) -> Option<String> {
        let mut replacer = GatewayReplacer::default();
        (0..120).find_map(
            |second| match replacer.step(second * 1_000, status).pop()? {
                PartnersCommand::Replace {
                    lost, successor, ..
                } => Some(format!("{lost} to {successor} at {second} s")),
                other => panic!("{other:?}"),
            },
        )
    }

    #[test]
    fn an_iscsi_volume_moves_at_once_only_if_its_access_list_is_empty() {
        let mut status = cluster("a");
        assert_eq!(outcome(&status).unwrap(), "a to b at 10 s");
        let mut planned = status.clone();
        planned.view.members[0].control_addr = "10.9.0.1:7400".into();
        planned.view.healing.maintenance.insert(NodeId(1));
        assert_eq!(outcome(&planned), None);
        let access = &mut status.view.volumes[0].access;
        access.restricted = true;
        access.entries.push(Default::default());
        assert_eq!(outcome(&status).unwrap(), "a to b at 60 s");
    }

    #[test]
    fn the_gateway_with_the_best_links_replaces_a_lost_one() {
        let mut status = cluster("a");
        status.network.broken.push(BrokenLink {
            from: Principal::Gateway("b".into()),
            to: Principal::Node(NodeId(1)),
            port: Port::Data,
            fault: LinkFault::Timeout,
        });
        assert_eq!(outcome(&status).unwrap(), "a to c at 10 s");
    }

    #[test]
    fn an_nvme_volume_moves_only_if_it_admits_no_host() {
        let mut status = cluster("a");
        status.view.volumes[0].options.protocol = Protocol::Nvme;
        assert_eq!(outcome(&status), None);
        status.view.volumes[0].access.restricted = true;
        assert_eq!(outcome(&status).unwrap(), "a to b at 10 s");
        status.view.gateways[1].nvme_portal = None;
        assert_eq!(outcome(&status).unwrap(), "a to c at 10 s");
        status.view.feature_level = FeatureLevel(4);
        assert_eq!(outcome(&status), None);
    }

    #[test]
    fn a_floating_address_moves_only_within_its_network_and_keeps_its_port() {
        let mut status = cluster("a");
        status.view.volumes[0].options.failover.floating_ip = "10.9.0.50/24".parse().ok();
        status.view.gateways[1].portal = "10.9.0.2:3261".into();
        assert_eq!(outcome(&status).unwrap(), "a to c at 10 s");
        status.view.gateways[2].portal = "10.8.0.3:3260".into();
        assert_eq!(outcome(&status), None);
    }

    #[test]
    fn a_loopback_portal_is_replaced_only_on_its_host() {
        let mut status = cluster("a");
        status.view.gateways[0].portal = "127.0.0.1:3260".into();
        status.view.gateways[2].portal = "127.0.0.1:3280".into();
        assert_eq!(outcome(&status), None);
        status.view.gateways[2].control_addr = "10.9.0.1:7430".into();
        assert_eq!(outcome(&status).unwrap(), "a to c at 10 s");
    }

    #[test]
    fn a_pair_gets_a_new_partner_unless_the_absence_is_planned() {
        let pair = |down| {
            let mut status = cluster(down);
            status.view.volumes[0].options.failover.partner = Some("b".into());
            status
        };
        assert_eq!(outcome(&pair("a")), None, "the partner takes over");
        let mut status = pair("b");
        assert_eq!(outcome(&status).unwrap(), "b to c at 60 s");
        status.view.members[0].control_addr = "10.9.0.2:7400".into();
        status.view.healing.maintenance.insert(NodeId(1));
        assert_eq!(outcome(&status), None);
    }

    #[test]
    fn a_live_restore_stays_with_the_gateway_that_has_its_repository() {
        let mut status = cluster("a");
        let backup = proto_base::catalogue::BackupOrigin {
            repository: "local".into(),
            cluster: status.view.id,
            id: uuid::Uuid::nil(),
            position: 0,
            name: "db".into(),
            bytes_per_second: None,
        };
        status.view.volumes[0].snapshots.restore = Some(Box::new(LiveRestore {
            backup,
            done_bytes: 0,
            failure: None,
        }));
        assert_eq!(outcome(&status), None);
    }

    #[test]
    fn a_pause_of_the_leader_is_no_absence() {
        let status = cluster("a");
        let mut replacer = GatewayReplacer::default();
        assert!(
            replacer.step(0, &status).is_empty()
                && replacer.step(60 * MINUTE_MS, &status).is_empty()
        );
    }
}
