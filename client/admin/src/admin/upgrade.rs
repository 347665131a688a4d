//! Raises the cluster's feature level at the end of an upgrade.

use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use proto_cluster::cluster::{ClusterStatus, NextStep, Refusal};
use proto_cluster::level::{FeatureLevel, Software, check_raise};
use proto_grpc::convert::sender_software;
use proto_grpc::pb;
use proto_grpc::pb::admin_client::AdminClient;
use proto_grpc::pb::gateway_client::GatewayClient;
use proto_tls::tls::Tls;

use super::{Admin, Error, ErrorKind, Operation, gateways};

/// How long a daemon may take to report its software when it is asked directly.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The feature level before and after [`Admin::finish_upgrade`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upgraded {
    pub previous: FeatureLevel,
    pub level: FeatureLevel,
}

impl Admin {
    /// Raises the feature level to the highest one that this program or any member supports. This
    /// cannot be undone.
    pub fn finish_upgrade(&self) -> Operation<'_, Upgraded> {
        Box::pin(async move {
            let mut status = self.status().await?;
            complete_software(&mut status).await;
            let previous = status.view.feature_level;
            let level = highest_level(&status).max(FeatureLevel::SUPPORTED);
            if level > previous {
                // The leader checks again. This check covers a leader that is too old to know the
                // request.
                check_raise(level, status.confirmed_software())
                    .map_err(|refused| blocked(&refused.stored()))?;
                self.control.finish_upgrade(level).await.map_err(|error| {
                    match error.refusal() {
                        Some(refusal @ Refusal::Invalid { .. }) => blocked(refusal),
                        _ => Error::control("finishing the upgrade", &error),
                    }
                })?;
            }
            Ok(Upgraded { previous, level })
        })
    }
}

fn blocked(refusal: &Refusal) -> Error {
    ErrorKind::NeedsUpgrade
        .error(refusal.to_string())
        .next("start the members that are down")
        .step(NextStep::FinishUpgrade)
}

/// The highest level that any member is known to support.
pub fn highest_level(status: &ClusterStatus) -> FeatureLevel {
    let levels = status
        .members
        .iter()
        .filter_map(|member| Some(member.software.as_ref()?.level));
    levels.fold(status.view.feature_level, FeatureLevel::max)
}

/// Asks the daemons themselves for their software if the leader is md99 0.1.0, which does not
/// collect it.
pub fn complete_software(status: &mut ClusterStatus) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        if status.view.security.secure
            || status
                .members
                .iter()
                .any(|member| member.software.is_some())
        {
            return;
        }
        let mut members = Vec::new();
        let mut gateways = Vec::new();
        for member in status.members.iter_mut().filter(|member| member.up) {
            let Some(known) = status.view.member(member.id) else {
                continue;
            };
            members.push(query(
                &mut member.software,
                member_software(&known.control_addr),
            ));
        }
        for gateway in status
            .gateways
            .iter_mut()
            .filter(|gateway| gateway.heard_unix_ms.is_some())
        {
            let Some(known) = status.view.gateway(&gateway.name) else {
                continue;
            };
            gateways.push(query(
                &mut gateway.software,
                gateway_software(&known.control_addr),
            ));
        }
        join(join_all(members), join_all(gateways)).await;
    })
}

async fn query(software: &mut Option<Software>, call: impl Future<Output = Option<Software>>) {
    *software = tokio::time::timeout(QUERY_TIMEOUT, call)
        .await
        .ok()
        .flatten();
}

async fn member_software(addr: &str) -> Option<Software> {
    let mut admin = AdminClient::connect(format!("http://{addr}")).await.ok()?;
    Some(sender_software(
        admin
            .identify(pb::IdentifyRequest {})
            .await
            .ok()?
            .into_inner()
            .software,
    ))
}

async fn gateway_software(addr: &str) -> Option<Software> {
    let mut gateway =
        GatewayClient::new(gateways::channel(&Tls::default(), None, addr).await.ok()?);
    Some(sender_software(
        gateway
            .stats(pb::StatsRequest {})
            .await
            .ok()?
            .into_inner()
            .software,
    ))
}
