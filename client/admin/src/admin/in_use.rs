//! Finds the initiators of a volume, for every operation that needs the volume to be unused.

use std::collections::BTreeSet;
use std::time::Duration;

use client_iscsi::iscsi::server::PROBE_NAME;
use futures::future::{BoxFuture, join_all};
use proto_cluster::cluster::{ClusterStatus, ClusterView, GatewayInfo, NextStep, VolumeInfo};

use super::gateways::{GONE_AFTER, NoAnswer, Unanswered, volume_stats};
use super::{Admin, ErrorKind, Operation, Result, state};

/// Timeout for a gateway that neither has the volume open nor is heard by the leader. Its host is
/// probably down.
const SILENT_TIMEOUT: Duration = Duration::from_secs(1);

/// A gateway, with the names of the volume's initiators there.
type Answer<'a> = (
    &'a GatewayInfo,
    std::result::Result<Vec<String>, Unanswered>,
);

impl Admin {
    /// The initiators that are logged in to a volume, at any of its gateways. A gateway that is
    /// down has none. A gateway that is up but does not answer this host may have some, so that is
    /// an error unless another gateway lists one.
    pub fn initiators<'a>(&'a self, volume: &'a VolumeInfo) -> Operation<'a, Vec<String>> {
        Box::pin(async move {
            let mut poller = self.volume_poller(volume.id);
            loop {
                let status = poller.status().await?;
                let Some(current) = status.view.volume(volume.id) else {
                    return Ok(Vec::new());
                };
                let mut asked = Vec::new();
                for gateway in gateways_to_ask(&status.view, current) {
                    asked.push(self.initiators_at(gateway, &status, current));
                }
                let answers = join_all(asked).await;
                match combine(&status, &current.name, answers) {
                    // A gateway that has just died counts as up for a few seconds more.
                    Err(error)
                        if error.kind == ErrorKind::Unavailable
                            && poller.waited() <= GONE_AFTER => {}
                    result => return result,
                }
            }
        })
    }

    fn initiators_at<'a>(
        &'a self,
        gateway: &'a GatewayInfo,
        status: &'a ClusterStatus,
        volume: &'a VolumeInfo,
    ) -> BoxFuture<'a, Answer<'a>> {
        Box::pin(async move {
            let target = status.view.target_name(volume);
            let mut names = Vec::new();
            let is_owner = volume.session.owner() == Some(gateway.name.as_str());
            let request = self.ask_sessions(gateway, None);
            let sessions = if is_owner || state::may_be_up(status, &gateway.name) {
                request.await
            } else {
                let late = |_| {
                    Err(Unanswered {
                        cause: NoAnswer::Unreachable,
                        why: "no answer in time".into(),
                    })
                };
                tokio::time::timeout(SILENT_TIMEOUT, request)
                    .await
                    .unwrap_or_else(late)
            };
            match sessions {
                Ok(reply) => {
                    names.extend(
                        reply
                            .sessions
                            .into_iter()
                            .filter(|it| it.target == target)
                            .map(|it| it.initiator),
                    );
                }
                // Such a gateway has sessions only as the owner, and its statistics list them.
                Err(unanswered) if unanswered.cause == NoAnswer::TooOld => {}
                Err(unanswered) => return (gateway, Err(unanswered)),
            }
            // Only the owner's statistics list the sessions that a partner forwards, which may
            // itself be cut off.
            if is_owner {
                match volume_stats(
                    self.control.tls(),
                    &gateway.name,
                    &gateway.control_addr,
                    volume.id,
                )
                .await
                {
                    Ok(Some(stats)) => names.extend(stats.initiators),
                    Ok(None) => {}
                    Err(unanswered) => return (gateway, Err(unanswered)),
                }
            }
            (gateway, Ok(names))
        })
    }

    /// Refuses while an initiator is logged in to the volume.
    pub(super) async fn check_no_initiator(&self, volume: &VolumeInfo) -> Result {
        let name = &volume.name;
        let users = self.initiators(volume).await?.join(", ");
        if users.is_empty() {
            return Ok(());
        }
        let users = proto_base::text::escape_invisible(&users);
        if volume.share().is_some() {
            return Err(ErrorKind::InUse
                .error(format!("volume {name} is in use by {users}"))
                .next("unmount the share there, or unexport the volume"));
        }
        let error =
            ErrorKind::InUse.error(format!("volume {name} is in use: {users} is logged in"));
        Err(error.step(NextStep::LogOut {
            volume: name.clone(),
        }))
    }

    /// Refuses while a program has the volume open, or an initiator is logged in to it.
    pub(super) async fn check_unused(&self, volume: &VolumeInfo) -> Result {
        let status = self.volume_status(&volume.id.to_string()).await?;
        if let Some(current) = status.view.volume(volume.id) {
            state::check_no_library_client(&status, current)?;
        }
        self.check_no_initiator(volume).await
    }
}

/// The owner, the partner, and a former owner that still has the volume open.
fn gateways_to_ask<'a>(view: &'a ClusterView, volume: &VolumeInfo) -> Vec<&'a GatewayInfo> {
    let may_have_sessions =
        |name: &str| volume.is_served_by(name) || volume.session.owner() == Some(name);
    view.gateways
        .iter()
        .filter(|gateway| may_have_sessions(&gateway.name))
        .collect()
}

/// The initiators in the gateways' answers about the volume `name`, sorted. Fails if only a missing
/// answer could list one.
fn combine(status: &ClusterStatus, name: &str, answers: Vec<Answer<'_>>) -> Result<Vec<String>> {
    let mut initiators = BTreeSet::new();
    let mut doubt = None;
    for (gateway, answer) in answers {
        match answer {
            Ok(names) => initiators.extend(names.into_iter().filter(|it| it != PROBE_NAME)),
            Err(unanswered) if unanswered.cause == NoAnswer::Denied => {
                return Err(unanswered
                    .error(gateway)
                    .while_doing(&format!("volume {name}")));
            }
            Err(Unanswered { why, .. }) if state::may_be_up(status, &gateway.name) => {
                let cause = format!("{} is unreachable from this host: {why}", gateway.name);
                doubt = Some(
                    ErrorKind::Unavailable.error(format!("volume {name} may be in use: {cause}")),
                );
            }
            Err(_) => {}
        }
    }
    match doubt {
        Some(error) if initiators.is_empty() => Err(error.step(NextStep::ReachGateway {
            volume: name.to_owned(),
        })),
        _ => Ok(initiators.into_iter().collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::{cluster, open};

    /// The owner `a`, its partner `b`, and the gateway `c`.
    fn pair() -> ClusterStatus {
        let mut status = cluster(&["a", "b", "c"].map(|name| (name, "10.0.0.1", "10.0.0.1")));
        status.view.volumes[0].export = Some("a".into());
        status.view.volumes[0].options.failover.partner = Some("b".into());
        status
    }

    fn asked(status: &ClusterStatus) -> Vec<&str> {
        gateways_to_ask(&status.view, &status.view.volumes[0])
            .into_iter()
            .map(|it| it.name.as_str())
            .collect()
    }

    fn listing<'a>(status: &'a ClusterStatus, index: usize, names: &[&str]) -> Answer<'a> {
        (
            &status.view.gateways[index],
            Ok(names.iter().map(|name| (*name).to_owned()).collect()),
        )
    }

    fn silence(status: &ClusterStatus, index: usize, cause: NoAnswer) -> Answer<'_> {
        (
            &status.view.gateways[index],
            Err(Unanswered {
                cause,
                why: "no answer".into(),
            }),
        )
    }

    #[test]
    fn owner_partner_and_former_owner_are_asked() {
        let mut status = pair();
        assert_eq!(
            asked(&status),
            ["a", "b"],
            "NVMe hosts wait at gateways that have not opened the volume"
        );
        open(&mut status, "c", 0, Vec::new());
        assert_eq!(asked(&status), ["a", "b", "c"]);
        status.view.volumes[0].export = None;
        assert_eq!(asked(&status), ["c"]);
    }

    #[test]
    fn initiators_of_all_gateways_count_once_and_the_trial_login_does_not() {
        let status = pair();
        let answers = vec![
            listing(&status, 0, &["x", PROBE_NAME]),
            listing(&status, 1, &["y", "x"]),
        ];
        assert_eq!(combine(&status, "tank", answers).unwrap(), ["x", "y"]);
    }

    #[test]
    fn silent_partner_may_have_initiators_until_it_is_down() {
        let found = |status: &ClusterStatus, at_owner: &[&str], cause| {
            let answers = vec![listing(status, 0, at_owner), silence(status, 1, cause)];
            combine(status, "tank", answers).map_err(|error| error.kind)
        };
        let mut status = pair();
        assert_eq!(
            found(&status, &[], NoAnswer::Stopped),
            Err(ErrorKind::Unavailable)
        );
        assert_eq!(
            found(&status, &["x"], NoAnswer::Unreachable).unwrap(),
            ["x"]
        );
        status.gateways[1].heard_unix_ms = None;
        assert_eq!(found(&status, &[], NoAnswer::Unreachable), Ok(Vec::new()));
        assert_eq!(
            found(&status, &[], NoAnswer::Denied),
            Err(ErrorKind::Denied)
        );
        // A new leader cannot tell yet.
        status.leader_since_unix_ms = Some(status.now_unix_ms);
        assert_eq!(
            found(&status, &[], NoAnswer::Unreachable),
            Err(ErrorKind::Unavailable)
        );
    }
}
