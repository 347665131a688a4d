//! Keeps the gateway's [`KnownHosts`] in its state directory. The hosts that were cut off by the end of a process are the
//! ones that the next process must know.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client_export::known_hosts::{KnownHosts, MAX_RECORDS, Record};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The file's name in the state directory.
const FILE: &str = "known-hosts.json";
/// A record has two names of at most 256 bytes each, and those of three gateways.
const MAX_FILE_BYTES: u64 = 2048 * MAX_RECORDS as u64;
/// Shortest interval between two writes, so that a burst of logins shares one.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Loads the records, and starts the task that stores their changes. A damaged file does not keep the gateway from serving.
pub(super) fn keep(hosts: &KnownHosts, state: &Path) -> JoinHandle<()> {
    let path = state.join(FILE);
    let records = read(&path).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the hosts that were connected; starting without them");
        Vec::new()
    });
    tokio::spawn(store(hosts.restore(records), path))
}

fn read(path: &Path) -> io::Result<Vec<Record>> {
    match proto::file::read_at_most(path, MAX_FILE_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

async fn store(mut records: watch::Receiver<Vec<Record>>, path: PathBuf) {
    while records.changed().await.is_ok() {
        let bytes = serde_json::to_vec(&*records.borrow_and_update()).expect("plain values");
        let file = path.clone();
        let written = tokio::task::spawn_blocking(move || proto::file::replace(&file, &bytes, 0o600)).await;
        let mut pause = WRITE_INTERVAL;
        if let Ok(Err(error)) = written {
            tracing::warn!(path = %path.display(), %error, "cannot store the hosts that are connected");
            records.mark_changed();
            pause = RETRY_DELAY;
        }
        tokio::time::sleep(pause).await;
    }
}
