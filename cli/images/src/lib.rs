//! Volumes, snapshots and backups as files and disks outside the cluster. It is not part of md99's
//! public API.
//!
//! - [`image`]: reads and writes image files;
//! - [`copy`]: copies to an image, also from a volume in use ([`live`]) or a backup ([`download`]);
//! - [`backup`]: finds and opens a backup by its name;
//! - [`nbd`]: the disks that `serve-nbd` and `browse` serve;
//! - [`browse`]: mounts such a disk;
//! - [`slow`]: shows progress once a step takes long;
//! - `child`: ends the helper programs together with this process.

pub mod backup;
pub mod browse;
mod child;
pub mod copy;
pub mod download;
pub mod image;
pub mod live;
pub mod nbd;
pub mod slow;

use cli_base::{config, daemon, failure, keys, output, remote, render, size, volume};
