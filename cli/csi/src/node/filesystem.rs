//! The programs that make and grow file systems. They come with the driver's image.

use std::path::Path;

use cli_host::disk::Disk;
use cli_host::tool::Tool;
use cli_host::{Failure, Outcome};

use crate::capability::FileSystem;

pub fn tool(program: &str) -> Outcome<Tool> {
    let missing =
        || Failure::new(format!("{program} is not installed")).next("add it to the driver's image");
    Tool::find(program).ok_or_else(missing)
}

pub async fn run(program: &str, args: &[&str]) -> Outcome {
    tool(program)?.run(args, &[]).await.map(drop)
}

/// The volume reads as zeroes, so nothing needs to be discarded or cleared.
pub async fn format(kind: FileSystem, disk: &Disk) -> Outcome {
    let node = disk.node();
    let node = &*node.to_string_lossy();
    match kind {
        // A small volume would get blocks of 1 KiB, and keep them when it grows.
        FileSystem::Ext4 => {
            run(
                "mkfs.ext4",
                &[
                    "-q",
                    "-F",
                    "-b4096",
                    "-m0",
                    "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1",
                    node,
                ],
            )
            .await
        }
        FileSystem::Xfs => run("mkfs.xfs", &["-q", "-f", "-K", node]).await,
    }
}

/// Grows a file system to the size of its disk. It must be mounted writable at `path`.
pub async fn grow(kind: FileSystem, disk: &Disk, path: &Path) -> Outcome {
    match kind {
        FileSystem::Ext4 => run("resize2fs", &[&disk.node().to_string_lossy()]).await,
        FileSystem::Xfs => run("xfs_growfs", &[&path.to_string_lossy()]).await,
    }
}

/// The fault, if the disk has a mounted ext4 that has recorded errors.
pub fn recorded_errors(disk: &Disk) -> Option<String> {
    let fault = "its file system has recorded errors; stop its pods, and the next writable mount repairs it";
    cli_host::ext4::has_recorded_errors(disk).then(|| fault.to_owned())
}
