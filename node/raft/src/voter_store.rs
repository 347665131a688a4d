//! A member's raft state on disk: the log, and beside it the [`Promise`] that tells whether the log
//! is current. A damaged log is set aside and replaced by an empty one, which the leader refills.

mod promise_file;

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use proto_base::id::{ClusterId, NodeId};

use self::promise_file::{Found, PromiseFile};
use crate::core::Persist;
use crate::log_store::{Loaded, LogError, LogStore, RedbStore};
use crate::promise::Promise;

/// The log and the promise of one member.
pub struct VoterStore {
    log: RedbStore,
    promise: Promise,
    file: PromiseFile,
    /// The promise's file.
    path: PathBuf,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> LogError {
    move |error| LogError::Store {
        path: path.into(),
        source: Box::new(redb::Error::Io(error)),
    }
}

/// Opens a log, and checks that its contents fit together.
fn open_log(
    path: &Path,
    cluster: ClusterId,
    member: NodeId,
) -> Result<(RedbStore, Loaded), LogError> {
    let mut log = RedbStore::open(path, cluster, member)?;
    let loaded = log.load()?;
    if let Err(why) = loaded.clone().into_log(&[]) {
        let path = path.into();
        return Err(LogError::Damaged { path, why });
    }
    Ok((log, loaded))
}

/// Renames a damaged log. It takes the place of an earlier one only if the member has been refilled
/// since, so at most two are kept.
fn set_aside(path: &Path, was_refilled: bool, damage: &dyn Display) -> Result<(), LogError> {
    let mut aside = path.with_added_extension("damaged");
    if aside.exists() && !was_refilled {
        aside = path.with_added_extension("damaged-again");
    }
    fs::rename(path, &aside).map_err(failed(path))?;
    // The new log may need the space that was reserved beyond the end of the old one.
    if let Ok(file) = File::options().write(true).open(&aside) {
        let _ = file.metadata().and_then(|found| file.set_len(found.len()));
    }
    tracing::error!(kept_as = %aside.display(), "{damage}; starting with an empty log");
    proto_base::file::sync_parent(path).map_err(failed(path))
}

impl VoterStore {
    /// Opens or creates this member's state, whose log is at `path`, and returns its contents.
    ///
    /// # Errors
    /// A file cannot be opened or written, or the log is in use or another member's. Damage is no
    /// error.
    pub fn open(
        path: &Path,
        cluster: ClusterId,
        member: NodeId,
    ) -> Result<(Self, Loaded), LogError> {
        let beside = promise_file::path_beside(path);
        let (mut file, found) =
            PromiseFile::open(beside.clone(), cluster, member).map_err(failed(&beside))?;
        let mut promise = match found {
            Found::Valid(promise) => promise,
            Found::Missing => Promise::default(),
            Found::Damaged => {
                tracing::warn!(path = %beside.display(), "the file is damaged; rewriting it");
                Promise::default()
            }
        };
        let has_promise = matches!(found, Found::Valid(_));
        if found == Found::Missing && !path.exists() {
            // A crash while the log is created must not look like the loss of an old log.
            file.store(promise).map_err(failed(&beside))?;
        }
        let (log, mut loaded) = match open_log(path, cluster, member) {
            Err(damage) if damage.is_damage() => {
                if !has_promise {
                    // Once the log is gone, only this tells the member from a new one.
                    promise = Promise::UNKNOWN;
                    file.store(promise).map_err(failed(&beside))?;
                }
                set_aside(path, promise.is_kept(), &damage)?;
                open_log(path, cluster, member)?
            }
            opened => opened?,
        };
        let is_empty = loaded.entries.is_empty() && loaded.snapshot.is_empty();
        if (!has_promise && log.has_dropped_commit()) || (found == Found::Damaged && is_empty) {
            promise = Promise::UNKNOWN;
        }
        promise.reconcile(&mut loaded);
        let mut store = Self {
            log,
            promise,
            file,
            path: beside,
        };
        store.store_promise()?;
        Ok((store, loaded))
    }

    /// Replaces the state of a member that is not running by `seed`, which supersedes its promise.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn reseed(
        path: &Path,
        cluster: ClusterId,
        member: NodeId,
        seed: Persist,
    ) -> Result<(), LogError> {
        let mut log = match RedbStore::open(path, cluster, member) {
            Err(damage) if damage.is_damage() => {
                set_aside(path, false, &damage)?;
                RedbStore::open(path, cluster, member)?
            }
            opened => opened?,
        };
        log.write(&[seed])?;
        let beside = promise_file::path_beside(path);
        match fs::remove_file(&beside) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed(&beside)),
        }
    }

    /// Sets aside the log of a member that is not running. Its next start finds the log missing.
    ///
    /// # Errors
    /// The file cannot be renamed.
    pub fn give_up(path: &Path, cause: &dyn Display) -> Result<(), LogError> {
        set_aside(path, false, cause)
    }

    /// The promise as of the last write.
    pub fn promise(&self) -> Promise {
        self.promise
    }

    fn store_promise(&mut self) -> Result<(), LogError> {
        let Err(error) = self.file.store(self.promise) else {
            return Ok(());
        };
        // A member of an earlier release must start on a full disk. Each write tries again.
        let is_full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        if is_full && !self.file.exists() && self.promise.is_kept() {
            return Ok(());
        }
        Err(failed(&self.path)(error))
    }
}

impl LogStore for VoterStore {
    fn load(&mut self) -> Result<Loaded, LogError> {
        let mut loaded = self.log.load()?;
        self.promise.reconcile(&mut loaded);
        Ok(loaded)
    }

    fn write(&mut self, batch: &[Persist]) -> Result<(), LogError> {
        if !batch.iter().any(Persist::writes) {
            return Ok(());
        }
        // In this order a crash leaves the log ahead of the promise, so it never looks like damage.
        self.log.write(batch)?;
        for persist in batch {
            self.promise.record(persist);
        }
        self.store_promise()
    }
}

#[cfg(test)]
mod tests;
