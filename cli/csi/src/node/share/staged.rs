//! The staged shares. Each has a relay, and a record from which a restarted driver reopens it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cli_host::Failure;
use cli_host::mounts::mount_point;
use serde::{Deserialize, Serialize};
use tonic::Status;
use uuid::Uuid;

use super::kernel;
use super::relay::Relay;
use crate::Answer;
use crate::calls::internal;

/// No service has this port. It is privileged, and below the kernel's source ports, so it stays
/// free while the driver restarts. Each relay has its own loopback address.
const RELAY_PORT: u16 = 299;

/// Later drivers must still read this form.
#[derive(Clone, Deserialize, Serialize)]
pub struct Record {
    pub volume: String,
    pub id: Uuid,
    /// It never changes while the kernel uses the share.
    pub relay: SocketAddr,
    servers: Vec<SocketAddr>,
}

impl Record {
    fn write(&self, file: &Path) -> Answer {
        let text = serde_json::json!(self).to_string();
        proto_base::file::replace(file, text.as_bytes(), 0o600)
            .map_err(|error| failed(file, "cannot write", error))
    }
}

pub struct Staged {
    pub record: Record,
    pub relay: Relay,
    file: PathBuf,
}

/// The shares by their records' files.
type Table = BTreeMap<PathBuf, Arc<Staged>>;

pub struct Shares {
    driver: String,
    /// Its lock also covers the files.
    table: Mutex<Table>,
}

fn failed(file: &Path, attempt: &str, error: io::Error) -> Status {
    internal(Failure::path(file, attempt, error))
}

fn start(record: Record, file: &Path) -> Answer<Arc<Staged>> {
    let relay = TcpListener::bind(record.relay)
        .and_then(|listener| Relay::start(listener, record.servers.clone()))
        .map_err(|error| {
            Status::unavailable(format!(
                "the relay of share {} cannot listen on {}: {error}; free that port on the worker",
                record.volume, record.relay
            ))
        })?;
    Ok(Arc::new(Staged {
        record,
        relay,
        file: file.to_owned(),
    }))
}

impl Shares {
    pub fn new(driver: &str) -> Self {
        Self {
            driver: driver.to_owned(),
            table: Mutex::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// It lies beside the staging directory. Its name keeps other clusters' drivers away from it.
    fn file(&self, directory: &Path) -> PathBuf {
        let mut path = directory.as_os_str().to_owned();
        path.push(format!(".{}.json", self.driver));
        path.into()
    }

    pub fn all(&self) -> Vec<Arc<Staged>> {
        self.table().values().cloned().collect()
    }

    /// Starts the relay of every mounted share that lacks it. This touches no mount.
    pub fn reopen(&self) {
        let mounts = match kernel::mounts() {
            Ok(mounts) => mounts,
            Err(status) => {
                tracing::warn!("cannot look for mounted shares: {}", status.message());
                return;
            }
        };
        for mount in &mounts {
            if let Err(status) = self.at(&mount_point(mount)) {
                tracing::warn!("{}", status.message());
            }
        }
    }

    /// The share that has a record for this staging directory. Its relay runs afterwards.
    pub fn at(&self, directory: &Path) -> Answer<Option<Arc<Staged>>> {
        let file = self.file(directory);
        let mut table = self.table();
        if let Some(staged) = table.get(&file).filter(|it| !it.relay.has_failed()) {
            return Ok(Some(staged.clone()));
        }
        let read = proto_base::file::read(&file)
            .and_then(|bytes| serde_json::from_slice::<Record>(&bytes).map_err(io::Error::other));
        let staged = match read {
            Ok(record) => start(record, &file)?,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(&file, "cannot read", error)),
        };
        table.insert(file, staged.clone());
        Ok(Some(staged))
    }

    pub fn add(
        &self,
        directory: &Path,
        volume: &str,
        id: Uuid,
        servers: Vec<SocketAddr>,
    ) -> Answer<Arc<Staged>> {
        let mut table = self.table();
        // The kernel would send both mounts' calls through the first relay.
        if table.values().any(|it| it.record.id == id) {
            return Err(Status::failed_precondition(format!(
                "share {volume} is staged at another path; unstage it there first"
            )));
        }
        // The host's own services have low loopback addresses, and the last is for broadcasts.
        let [a, b, c, ..] = Uuid::new_v4().into_bytes();
        let relay = SocketAddr::from(([127, 128 + a % 127, b, c], RELAY_PORT));
        let record = Record {
            volume: volume.to_owned(),
            id,
            relay,
            servers,
        };
        let file = self.file(directory);
        let staged = start(record, &file)?;
        staged.record.write(&file)?;
        table.insert(file, staged.clone());
        Ok(staged)
    }

    /// An empty list changes nothing, because an unexported share may return to its gateways.
    pub fn set_servers(&self, staged: &Staged, servers: Vec<SocketAddr>) -> Answer {
        let table = self.table();
        let is_current = table
            .get(&staged.file)
            .is_some_and(|it| it.record.relay == staged.record.relay);
        if !is_current || servers.is_empty() || servers == staged.relay.state().servers {
            return Ok(());
        }
        staged.relay.set_servers(servers.clone());
        let record = Record {
            servers,
            ..staged.record.clone()
        };
        record.write(&staged.file)
    }

    /// The kernel must have stopped using the share.
    pub fn remove(&self, staged: &Staged) -> Answer {
        let mut table = self.table();
        table.remove(&staged.file);
        std::fs::remove_file(&staged.file)
            .map_err(|error| failed(&staged.file, "cannot remove", error))
    }
}
