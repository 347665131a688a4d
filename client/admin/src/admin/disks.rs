//! Replaces a disk of an LVM pool. The node does the work, and continues it after any interruption.

use std::time::Duration;

use client_control::control::ControlError;
use proto_base::text::printable;
use proto_cluster::cluster::{ApiRole, Member, NextStep, Objects, RefusalCode, Role};
use proto_grpc::pb;
use tokio::time::Instant;

use super::wait::Progress;
use super::{Admin, Error, ErrorKind, Operation, Result, Step, state};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait outlasts a node that is silent for this long, as during a restart.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to replace a disk.
#[derive(Clone, Debug)]
pub struct ReplaceDisk {
    pub node: String,
    /// A device, a pool, a serial number, or the UUID of a physical volume.
    pub disk: String,
    /// The absolute path of an empty device on the node.
    pub device: String,
}

impl Admin {
    /// Starts a replacement, or resumes the one that the same request has started. Returns true if
    /// it has finished.
    pub fn replace_disk<'a>(&'a self, request: &'a ReplaceDisk) -> Operation<'a, bool> {
        Box::pin(async move {
            self.require_role(ApiRole::Admin, "replace a disk").await?;
            let node = self.node_of(request).await?;
            let answer = self
                .control
                .replace_disk(&node, message(&node, request, false))
                .await;
            Ok(answer.map_err(|error| failed(&node, &error))?.finished)
        })
    }

    /// Waits until the disk is replaced and its replicas are in sync. It has no time limit, but
    /// fails at an obstacle.
    pub fn wait_disk_replaced<'a>(&'a self, request: &'a ReplaceDisk) -> Operation<'a> {
        Box::pin(async move {
            let node = self.node_of(request).await?;
            let subject = format!("disk {} of {}", request.disk, node.name);
            let mut progress = Progress::new(self);
            let mut heard = Instant::now();
            loop {
                match self
                    .control
                    .replace_disk(&node, message(&node, request, true))
                    .await
                {
                    Ok(answer) if answer.finished => return Ok(()),
                    Ok(answer) if !answer.obstacle.is_empty() => {
                        let cause = format!(
                            "the replacement of {subject} is stuck: {}",
                            printable(&answer.obstacle)
                        );
                        return Err(ErrorKind::WrongState
                            .error(cause)
                            .next("remove the cause; the node keeps trying"));
                    }
                    Ok(answer) => {
                        heard = Instant::now();
                        // Without a size, this step shows only its text.
                        let obstacle = Some(printable(&answer.stage));
                        progress.report(
                            subject.clone(),
                            Step::Transferring {
                                done_bytes: 0,
                                total_bytes: 0,
                                obstacle,
                            },
                        );
                    }
                    Err(ControlError::NoAnswer { .. }) if heard.elapsed() < SILENCE_TIMEOUT => {}
                    Err(error) => return Err(failed(&node, &error)),
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    async fn node_of(&self, request: &ReplaceDisk) -> Result<Member> {
        let view = self.status().await?.view;
        let member = state::member(&view, &request.node)?;
        if member.role != Role::Node {
            let error =
                ErrorKind::Invalid.error(format!("{} is a witness, and has no pools", member.name));
            return Err(error
                .because(RefusalCode::NodeUnusable)
                .step(NextStep::list(Objects::Nodes)));
        }
        Ok(member.clone())
    }
}

fn message(node: &Member, request: &ReplaceDisk, watch: bool) -> pb::ReplaceDiskRequest {
    pb::ReplaceDiskRequest {
        node: node.id.0,
        disk: request.disk.clone(),
        device: request.device.clone(),
        watch,
    }
}

fn failed(node: &Member, error: &ControlError) -> Error {
    let ControlError::NoAnswer { last, .. } = error else {
        return Error::of_control(error);
    };
    let cause = format!(
        "{} does not answer ({last}); it resumes any replacement when it returns",
        node.name
    );
    ErrorKind::Unavailable
        .error(cause)
        .step(NextStep::StartNode {
            node: node.name.clone(),
        })
}
