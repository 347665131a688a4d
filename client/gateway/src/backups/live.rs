//! Answers a session's requests for the backup of a live restore (B8). A request waits while the
//! repository is unreachable (R12), and fails only for damaged data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client_backup::{BackupId, Error, Reader};
use client_block::allocation::Allocation;
use client_engine::origin::{Fetch, Output, ReadError};
use client_engine::volume::VolumeCommand;
use proto_base::catalogue::{BackupOrigin, Report};
use proto_base::id::{Epoch, VolumeId};
use proto_cluster::cluster::LiveRestore;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::BackupHost;

/// Each report is a raft entry.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest and the longest pause after an error. It doubles each time.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The unit in which mapped ranges are found, and the most units that one answer has.
const MAP_UNIT_BYTES: u64 = 256 << 10;
const MAP_UNITS: u64 = 256;

/// Dropping it cancels the requests.
pub(crate) struct LiveOrigin {
    source: Arc<BackupSource>,
    tasks: JoinSet<()>,
    requests: BTreeMap<u64, AbortHandle>,
}

struct BackupSource {
    host: Arc<BackupHost>,
    backup: BackupOrigin,
    volume: VolumeId,
    commands: mpsc::UnboundedSender<VolumeCommand>,
    /// The hosts' reads have their own reader, which has no bandwidth limit.
    foreground: tokio::sync::Mutex<Option<Reader>>,
    background: tokio::sync::Mutex<Option<Reader>>,
    state: Mutex<State>,
}

struct State {
    done_bytes: u64,
    /// Why the last request is being retried.
    outage: Option<String>,
    /// The last damage that a request has found.
    damage: Option<String>,
}

impl LiveOrigin {
    pub(crate) fn new(
        host: Arc<BackupHost>,
        (volume, epoch): (VolumeId, Epoch),
        restore: &LiveRestore,
        commands: mpsc::UnboundedSender<VolumeCommand>,
    ) -> Self {
        let state = Mutex::new(State {
            done_bytes: restore.done_bytes,
            outage: None,
            damage: None,
        });
        let foreground = tokio::sync::Mutex::new(None);
        let background = tokio::sync::Mutex::new(None);
        let backup = restore.backup.clone();
        let source = Arc::new(BackupSource {
            host,
            backup,
            volume,
            commands,
            foreground,
            background,
            state,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(source.clone().report(epoch));
        Self {
            source,
            tasks,
            requests: BTreeMap::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.requests.values().all(AbortHandle::is_finished)
    }

    /// The session bounds the number of requests (R11).
    pub(crate) fn fetch(&mut self, fetch: Fetch) {
        while self.tasks.try_join_next().is_some() {}
        self.requests.retain(|_, request| !request.is_finished());
        match fetch {
            Fetch::Cancel { id } => self
                .requests
                .remove(&id)
                .iter()
                .for_each(AbortHandle::abort),
            Fetch::Read { id, .. } | Fetch::Mapped { id, .. } => {
                self.requests
                    .insert(id, self.tasks.spawn(self.source.clone().answer(fetch)));
            }
        }
    }
}

impl BackupSource {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn answer(self: Arc<Self>, fetch: Fetch) {
        let is_background = matches!(
            fetch,
            Fetch::Read {
                is_background: true,
                ..
            }
        );
        let slot = if is_background {
            &self.background
        } else {
            &self.foreground
        };
        let mut pause = RETRY.0;
        while !self.commands.is_closed() {
            let answer = async {
                self.ask(&self.reader(slot, is_background).await?, &fetch)
                    .await
            };
            match Box::pin(answer).await {
                Ok(output) => {
                    self.state().outage = None;
                    if let Some(it) = output {
                        _ = self.commands.send(VolumeCommand::Fetched(it));
                    }
                    return;
                }
                Err(error) => {
                    if self.state().outage.replace(error.to_string()).is_none() {
                        tracing::warn!(backup = %self.backup, %error, "live restore waits for its repository");
                    }
                    // The credentials may have been replaced.
                    *slot.lock().await = None;
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    async fn reader(
        &self,
        slot: &tokio::sync::Mutex<Option<Reader>>,
        is_background: bool,
    ) -> Result<Reader, Error> {
        let mut slot = slot.lock().await;
        if let Some(reader) = &*slot {
            return Ok(reader.clone());
        }
        let BackupOrigin {
            repository,
            cluster,
            id,
            position,
            bytes_per_second,
            ..
        } = &self.backup;
        let repository = self.host.repositories.open(repository).await?;
        let repository = repository.with_limit(if is_background {
            *bytes_per_second
        } else {
            None
        });
        let reader = repository
            .reader(
                *cluster,
                BackupId(*id),
                *position as usize,
                Some(self.volume.0),
            )
            .await?;
        if !reader.is_protected() {
            tracing::warn!(backup = %self.backup, "the repository is not writable, so the backup is not protected from deletion");
        }
        Ok(slot.insert(reader).clone())
    }

    async fn ask(&self, reader: &Reader, fetch: &Fetch) -> Result<Option<Output>, Error> {
        Ok(Some(match fetch.clone() {
            Fetch::Read {
                id,
                offset,
                len,
                is_background,
            } => {
                let result = match reader.read(offset, len as usize).await {
                    Err(error) if error.is_damage() => {
                        self.state().damage = Some(error.to_string());
                        Err(ReadError::Medium { offset })
                    }
                    read => Ok(read?),
                };
                if is_background {
                    let mut state = self.state();
                    state.done_bytes = state.done_bytes.max(offset + u64::from(len));
                }
                Output::Read { id, result }
            }
            Fetch::Mapped { id, bytes } => {
                let allocation = match mapped(reader, bytes.clone()).await {
                    // Reading the range shows which parts of it are lost.
                    Err(error) if error.is_damage() => Allocation {
                        ends: vec![bytes.end.min(bytes.start + MAP_UNITS * MAP_UNIT_BYTES)],
                    },
                    found => found?,
                };
                Output::Mapped {
                    id,
                    result: Ok(allocation),
                }
            }
            Fetch::Cancel { .. } => return Ok(None),
        }))
    }

    async fn report(self: Arc<Self>, epoch: Epoch) {
        let mut reported = None;
        while !self.commands.is_closed() {
            sleep(REPORT_INTERVAL).await;
            let report = {
                let state = self.state();
                Report::Restoring {
                    done_bytes: state.done_bytes,
                    failure: state.outage.clone().or(state.damage.clone()),
                }
            };
            if reported.as_ref() != Some(&report)
                && self
                    .host
                    .control
                    .report_snapshot(self.volume, epoch, report.clone())
                    .await
                    .is_ok()
            {
                reported = Some(report);
            }
        }
    }
}

/// The stored parts of the start of a range.
async fn mapped(reader: &Reader, bytes: Range<u64>) -> Result<Allocation, Error> {
    let mut ends = vec![bytes.start];
    let mut offset = bytes.start;
    for _ in 0..MAP_UNITS {
        let data = reader
            .next_data(offset)
            .await?
            .unwrap_or(bytes.end)
            .min(bytes.end);
        if data > offset {
            ends.push(data);
        } else {
            ends.pop();
        }
        offset = (data + 1).next_multiple_of(MAP_UNIT_BYTES).min(bytes.end);
        ends.push(offset);
        if offset == bytes.end {
            break;
        }
    }
    Ok(Allocation { ends })
}
