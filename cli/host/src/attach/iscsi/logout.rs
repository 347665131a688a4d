//! Removes a target's multipath map, and ends its sessions.

use std::fs::File;
use std::time::Duration;

use super::IscsiTarget;
use crate::attach::plan::{self, DetachStep, Intent};
use crate::disk::{Disk, KernelSession};
use crate::failure::{Failure, Outcome};
use crate::udev;

/// udev reads a map after its last writer has closed it. A map that is still open after these
/// attempts is in use.
const REMOVE_ATTEMPTS: u32 = 5;
const REMOVE_INTERVAL: Duration = Duration::from_secs(1);

impl IscsiTarget {
    /// Ends every session, and keeps the node records. It refuses while the device or one of its
    /// paths is in use.
    pub async fn detach(&self, intent: Intent) -> Outcome {
        let mut logout = Logout::of(self);
        for step in plan::detach_steps(!logout.maps.is_empty(), intent) {
            let Err(mut failure) = logout.run(*step).await else {
                continue;
            };
            for undo in plan::undo_steps(*step, intent) {
                if let Err(also) = logout.run(*undo).await {
                    failure.message = format!(
                        "{}; restoring the map failed too: {}",
                        failure.message, also.message
                    );
                }
            }
            return Err(failure);
        }
        Ok(())
    }

    /// Fails the I/O that waits for a path, and all later I/O, even if the device is in use.
    pub async fn fail_io(&self) -> Outcome {
        let mut logout = Logout::of(self);
        let step = if logout.maps.is_empty() {
            DetachStep::LogOut
        } else {
            DetachStep::StopQueueing
        };
        logout.run(step).await
    }

    /// The plain disk through which the volume is in use, if any, and its uses. dm-multipath cannot
    /// take over such a disk.
    pub async fn busy_plain_disk(&self) -> Option<(Disk, Failure)> {
        for disk in self.disks().into_iter().filter(|disk| disk.map().is_none()) {
            if let Err(uses) = disk.claim().await {
                return Some((disk, uses));
            }
        }
        None
    }
}

/// A dm-multipath device.
struct MapWithPath {
    map: Disk,
    /// One of its paths; `None` if the map is empty.
    path: Option<Disk>,
}

/// The sessions and devices that one logout checks and removes. A session that appears later is
/// left alone.
struct Logout<'a> {
    target: &'a IscsiTarget,
    sessions: Vec<KernelSession>,
    /// The maps that still exist. There are two if the disks disagree on the WWID.
    maps: Vec<MapWithPath>,
    /// The disks that are in a map.
    mapped: Vec<Disk>,
    plain: Vec<Disk>,
    /// Exclusive handles that keep the plain disks from being mounted.
    claims: Vec<File>,
}

impl<'a> Logout<'a> {
    fn of(target: &'a IscsiTarget) -> Self {
        let sessions = target.sessions();
        let mut maps = Vec::from_iter(
            target
                .empty_map
                .clone()
                .filter(Disk::is_empty_map)
                .map(|map| MapWithPath { map, path: None }),
        );
        let mut mapped = Vec::new();
        let mut plain = Vec::new();
        for disk in sessions.iter().filter_map(KernelSession::disk) {
            let Some(map) = disk.map() else {
                plain.push(disk);
                continue;
            };
            if maps.iter().all(|known| known.map.name() != map.name()) {
                maps.push(MapWithPath {
                    map,
                    path: Some(disk.clone()),
                });
            }
            mapped.push(disk);
        }
        Self {
            target,
            sessions,
            maps,
            mapped,
            plain,
            claims: Vec::new(),
        }
    }

    async fn run(&mut self, step: DetachStep) -> Outcome {
        let target = self.target;
        let map_paths = self.maps.iter().filter_map(|it| it.path.as_ref());
        match step {
            DetachStep::CheckMap => {
                for MapWithPath { map, .. } in &self.maps {
                    // An open map cannot be removed, so the claim is only a check.
                    drop(map.claim().await?);
                }
            }
            DetachStep::CheckPaths => {
                self.mapped.iter().try_for_each(Disk::check_path_unused)?;
                for disk in &self.plain {
                    self.claims.extend(disk.claim().await?);
                }
            }
            DetachStep::StopQueueing => {
                for MapWithPath { map, .. } in &self.maps {
                    target.multipath()?.stop_queueing(map).await?;
                }
            }
            DetachStep::ForgetWwid => {
                for path in map_paths {
                    target.multipath()?.forget(path).await?;
                }
            }
            DetachStep::RemoveMap => {
                while let Some(MapWithPath { map, .. }) = self.maps.last() {
                    self.remove(map).await?;
                    self.maps.pop();
                }
            }
            DetachStep::RemoveMapWhenClosed => {
                let multipath = target.multipath()?;
                for MapWithPath { map, .. } in &self.maps {
                    if multipath.remove(map).await.is_err() {
                        multipath.remove_when_closed(map).await?;
                    }
                }
            }
            DetachStep::LogOut => {
                for session in &self.sessions {
                    target.iscsiadm()?.logout(session.id).await?;
                }
            }
            DetachStep::RestoreWwid => {
                for path in map_paths {
                    target.multipath()?.remember(path).await?;
                }
            }
            DetachStep::RestoreQueueing => {
                for MapWithPath { map, .. } in &self.maps {
                    target.multipath()?.restore_queueing(map).await?;
                }
            }
        }
        Ok(())
    }

    async fn remove(&self, map: &Disk) -> Outcome {
        let multipath = self.target.multipath()?;
        // multipathd may remove the map first.
        let is_gone = || map.mapper_name().is_empty();
        let mut attempts = 0;
        while !is_gone() {
            let Err(failure) = multipath.remove(map).await else {
                break;
            };
            attempts += 1;
            if attempts == REMOVE_ATTEMPTS {
                return Err(failure.next(format!(
                    "stop the process that has {} open",
                    map.node().display()
                )));
            }
            if attempts == 1 {
                udev::settle(self.target.place.root()).await;
            }
            tokio::time::sleep(REMOVE_INTERVAL).await;
        }
        Ok(())
    }
}
