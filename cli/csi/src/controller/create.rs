//! Creates a volume: blank, from a snapshot, or as a clone of another volume.

use std::time::Duration;

use cli_api::shares::NewShare;
use cli_api::snapshots::{NewSnapshot, Snapshot};
use cli_api::values::{Labels, Name, ReplicaCount, SizeBytes, StripeCount};
use cli_api::volumes::{LimitsChange, NewClone, NewVolume, Volume};
use proto_cluster::cluster::Protocol;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::Controller;
use super::attach::HA_ATTRIBUTE;
use super::parameters::{Class, RESERVED_PREFIX, SizeRange};
use crate::api::IfSnapshots;
use crate::calls::{is_uncertain, missing, required, signed};
use crate::capability::{Access, Capability};
use crate::encryption::{Key, SECRET_KEY};
use crate::pb::volume_content_source::Type;
use crate::{Answer, Map, labels, names, pb};

const DEFAULT_BYTES: u64 = 1 << 30;
/// How long a repeated call waits for the replicas of the volume that an earlier call has begun.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(500);

enum Source<'a> {
    Blank,
    Snapshot(&'a str),
    Volume(&'a str),
}

/// A request that has been checked.
struct Order<'a> {
    name: String,
    class: Class,
    range: SizeRange,
    min_bytes: u64,
    source: Source<'a>,
    labels: Map,
    key: Option<Key>,
    share: Option<NewShare>,
    /// What a ReadOnlyMany claim becomes if its source is a share.
    read_only_share: Option<NewShare>,
}

/// The key of a class that encrypts. A key in another class is refused, because its volumes would
/// silently be plain.
fn class_key(class: &Class, secrets: &Map) -> Answer<Option<Key>> {
    let key = Key::among(secrets)?;
    if class.encrypted == key.is_some() {
        return Ok(key);
    }
    Err(Status::invalid_argument(if class.encrypted {
        format!(
            "an encrypted class needs a Secret with {SECRET_KEY}; name it in {RESERVED_PREFIX}provisioner-secret-name"
        )
    } else {
        format!(
            "the class's Secret has an {SECRET_KEY}, so the class needs the parameter encrypted: \"true\""
        )
    }))
}

impl<'a> Order<'a> {
    fn parse(request: &'a pb::CreateVolumeRequest) -> Answer<Self> {
        let name = names::object_name(&request.name)?;
        let capabilities = request
            .volume_capabilities
            .iter()
            .map(Capability::parse)
            .collect::<Answer<Vec<_>>>()?;
        let min_bytes = capabilities.iter().map(Capability::min_bytes).max();
        let source = match request
            .volume_content_source
            .as_ref()
            .map(|source| &source.r#type)
        {
            None => Source::Blank,
            Some(None) => return Err(missing("snapshot or volume in its volume_content_source")),
            Some(Some(Type::Snapshot(it))) => {
                Source::Snapshot(required("snapshot_id", &it.snapshot_id)?)
            }
            Some(Some(Type::Volume(it))) => Source::Volume(required("volume_id", &it.volume_id)?),
        };
        let source_id = match source {
            Source::Blank => "",
            Source::Snapshot(id) | Source::Volume(id) => id,
        };
        let own: Vec<_> = request
            .parameters
            .iter()
            .filter(|(key, _)| !key.starts_with(RESERVED_PREFIX))
            .collect();
        let mut labels = Map::from([
            (labels::NAME.to_owned(), names::label_value(&request.name)),
            (
                labels::REQUEST.to_owned(),
                names::digest(&json!([request.name, source_id, own]).to_string()),
            ),
        ]);
        for (key, parameter) in [
            (labels::CLAIM, "pvc/name"),
            (labels::NAMESPACE, "pvc/namespace"),
        ] {
            if let Some(value) = request
                .parameters
                .get(&format!("{RESERVED_PREFIX}{parameter}"))
            {
                labels.insert(key.to_owned(), names::label_value(value));
            }
        }
        let mut class = Class::parse(&request.parameters, &request.mutable_parameters)?;
        let new_share = NewShare {
            trust_root: !class.squash_root,
            ..NewShare::default()
        };
        let mut read_only_share = None;
        if capabilities.iter().all(Capability::may_be_read_only_share) {
            read_only_share = Some(NewShare {
                read_only: Some(true),
                ..new_share.clone()
            });
        }
        let mut share = None;
        if capabilities.iter().any(Capability::needs_share) {
            for capability in &capabilities {
                capability.check_for_share(&name)?;
            }
            class.protocol = Protocol::Nvme;
            share = Some(new_share);
        }
        if class.encrypted {
            labels.insert(labels::ENCRYPTED.to_owned(), "true".to_owned());
        }
        if !matches!(source, Source::Blank)
            && capabilities
                .iter()
                .all(|it| it.is_read_only() && it.access != Access::Block)
        {
            labels.insert(labels::JOURNAL.to_owned(), labels::UNREPLAYED.to_owned());
        }
        Ok(Self {
            name,
            min_bytes: min_bytes.ok_or_else(|| missing("volume_capabilities"))?,
            key: class_key(&class, &request.secrets)?,
            class,
            range: SizeRange::parse(request.capacity_range)?,
            source,
            labels,
            share,
            read_only_share,
        })
    }

    /// Makes a ReadOnlyMany claim a share. Its server replays the journal.
    fn become_read_only_share(&mut self) {
        if let Some(share) = self.read_only_share.take() {
            self.share = Some(share);
            self.class.protocol = Protocol::Nvme;
            self.labels.remove(labels::JOURNAL);
        }
    }

    /// The volume starts unexported and with an empty access list, so it is never open to every
    /// initiator.
    fn blank_volume(&self, size_bytes: u64) -> NewVolume {
        let class = &self.class;
        let stripes = if class.leaves_stripes_open(size_bytes) {
            None
        } else {
            Some(StripeCount(class.stripes(size_bytes)))
        };
        NewVolume {
            name: Name(self.name.clone()),
            size_bytes: SizeBytes(size_bytes),
            replicas: Some(ReplicaCount(class.replicas)),
            min_in_sync: Some(ReplicaCount(class.min_in_sync)),
            stripes,
            write_cache: Some(class.write_cache),
            class: class.pool_class.map(Into::into),
            protocol: Some(class.protocol.into()),
            limits: Some(LimitsChange::from(&class.limits)),
            labels: Some(self.labels_with(Some(labels::BLANK))),
            secret: self.key.as_ref().map(Key::secret),
            restricted: Some(true),
            export: Some(false),
            share: self.share.clone(),
            ..NewVolume::default()
        }
    }

    /// Like [`Self::blank_volume`], for a copy. It is writable even if its source is not.
    fn copy(&self, size_bytes: u64, contents: Option<&str>) -> NewClone {
        let class = &self.class;
        NewClone {
            name: Name(self.name.clone()),
            size_bytes: Some(SizeBytes(size_bytes)),
            replicas: Some(ReplicaCount(class.replicas)),
            min_in_sync: Some(ReplicaCount(class.min_in_sync)),
            stripes: Some(StripeCount(class.stripes(size_bytes))),
            write_cache: Some(class.write_cache),
            class: class.pool_class.map(Into::into),
            protocol: Some(class.protocol.into()),
            limits: Some(LimitsChange::from(&class.limits)),
            labels: Some(self.labels_with(contents)),
            secret: self.key.as_ref().map(Key::secret),
            restricted: Some(true),
            export: Some(false),
            read_only: Some(false),
            share: self.share.clone(),
            ..NewClone::default()
        }
    }

    fn labels_with(&self, contents: Option<&str>) -> Labels {
        let mut labels = self.labels.clone();
        if let Some(contents) = contents {
            labels.insert(labels::CONTENTS.to_owned(), contents.to_owned());
        }
        Labels(labels)
    }

    fn check_repeats(&self, volume: &Volume) -> Answer {
        let conflict = if labels::is_deleted(volume) {
            "is deleted, but remains for its snapshots".to_owned()
        } else if volume.labels.get(labels::REQUEST) != self.labels.get(labels::REQUEST) {
            "exists with other parameters or another source".to_owned()
        } else if volume.share.is_some() != self.share.is_some() {
            "exists with another access mode".to_owned()
        } else if !self.range.contains(volume.size_bytes) || volume.size_bytes < self.min_bytes {
            format!("exists with {} bytes", volume.size_bytes)
        } else {
            return Ok(());
        };
        Err(Status::already_exists(format!(
            "volume {} {conflict}",
            self.name
        )))
    }

    /// A copy shares its source's blocks, and therefore its encryption and its key.
    fn check_encryption(&self, source: &Volume) -> Answer {
        let name = &source.name;
        if self.class.encrypted && !source.encrypted {
            let next = "use a class without encryption, and copy the files to an encrypted claim";
            return Err(Status::invalid_argument(format!(
                "volume {name} is not encrypted, nor are its copies; {next}"
            )));
        }
        if !self.class.encrypted && source.labels.contains_key(labels::ENCRYPTED) {
            let next = "use an encrypted class with the same key";
            return Err(Status::invalid_argument(format!(
                "volume {name} is encrypted, as are its copies; {next}"
            )));
        }
        Ok(())
    }

    /// A share's file system has its own layout, and md99 never formats the copy of a share.
    fn check_share(&self, source: &Volume, contents: Option<&str>) -> Answer {
        let why = match (&source.share, &self.share) {
            (Some(_), None) => {
                "is a share, as are its copies; use a ReadWriteMany or ReadOnlyMany file system claim"
            }
            (None, Some(_)) => {
                "is not a share, nor are its copies; use ReadWriteOnce, and copy the files to a ReadWriteMany claim"
            }
            (Some(_), Some(_)) if contents.is_some() => {
                "had no file system to copy, because no pod had used it; create a claim without a source"
            }
            _ => return Ok(()),
        };
        Err(Status::invalid_argument(format!(
            "volume {} {why}",
            source.name
        )))
    }

    /// The name of the snapshot through which a volume is cloned.
    fn temporary_snapshot(&self) -> String {
        format!("clone-{}", names::digest(&self.name))
    }
}

impl Controller {
    pub(super) async fn create(
        &self,
        request: pb::CreateVolumeRequest,
    ) -> Answer<pb::CreateVolumeResponse> {
        let mut order = Order::parse(&request)?;
        let _locks = match order.source {
            Source::Volume(source) => self.locks.take(&[&order.name, source]).await?,
            _ => self.locks.take(&[&order.name]).await?,
        };
        let _permit = self.creations.acquire().await;
        let volume = self.provision(&mut order).await;
        // The clone keeps the blocks that it needs.
        if let Source::Volume(source) = order.source
            && names::is_valid(source)
            && !volume.as_ref().is_err_and(is_uncertain)
        {
            let deleted = self
                .api
                .delete_snapshot(source, &order.temporary_snapshot())
                .await;
            if volume.is_ok() {
                deleted.map_err(|status| Status::unavailable(status.message()))?;
            }
        }
        let volume = volume?;
        let volume = pb::Volume {
            capacity_bytes: signed(volume.size_bytes),
            volume_id: volume.name,
            volume_context: Map::from([(HA_ATTRIBUTE.to_owned(), order.class.ha.to_string())]),
            content_source: request.volume_content_source.clone(),
        };
        Ok(pb::CreateVolumeResponse {
            volume: Some(volume),
        })
    }

    async fn provision(&self, order: &mut Order<'_>) -> Answer<Volume> {
        let existing = self.api.find_volume(&order.name).await?;
        let is_new = existing.is_none();
        let volume = match existing {
            Some(volume) => {
                if volume.share.as_ref().is_some_and(|share| share.read_only) {
                    order.become_read_only_share();
                }
                order.check_repeats(&volume)?;
                self.wait_ready(volume).await?
            }
            None => self.create_new(order).await?,
        };
        if let Some(schedule) = &order.class.schedule
            && let Err(status) = self.api.set_schedule(&volume.name, schedule).await
        {
            // After a definite error, Kubernetes would never delete the volume.
            if is_new && !is_uncertain(&status) {
                self.api
                    .delete_volume(&volume.name, IfSnapshots::Delete)
                    .await?;
            }
            let message = format!(
                "cannot set the schedule of volume {}: {}",
                volume.name,
                status.message()
            );
            return Err(if is_uncertain(&status) {
                Status::unavailable(message)
            } else {
                Status::invalid_argument(message)
            });
        }
        if is_new {
            tracing::info!(
                volume = volume.name,
                bytes = volume.size_bytes,
                "volume created"
            );
        }
        Ok(volume)
    }

    async fn create_new(&self, order: &mut Order<'_>) -> Answer<Volume> {
        let origin = match order.source {
            Source::Blank => {
                let size_bytes = order.range.choose(order.min_bytes, DEFAULT_BYTES)?;
                return self
                    .api
                    .create_volume(&order.blank_volume(size_bytes))
                    .await;
            }
            Source::Snapshot(id) => self.snapshot(id).await?,
            Source::Volume(source) => {
                let source = self.api.volume(source).await?;
                let body = NewSnapshot {
                    name: Some(Name(order.temporary_snapshot())),
                    labels: Some(Labels(
                        [(labels::FOR_CLONE.to_owned(), order.name.clone())].into(),
                    )),
                    ..NewSnapshot::default()
                };
                self.api.create_snapshot(&source.name, &body).await?
            }
        };
        let contents = self.contents_of(&origin).await?;
        if let Some(source) = self.api.find_volume(&origin.volume).await? {
            if source.share.is_some() {
                order.become_read_only_share();
            }
            order.check_encryption(&source)?;
            order.check_share(&source, contents.as_deref())?;
        }
        let size_bytes = order
            .range
            .choose(order.min_bytes.max(origin.size_bytes), origin.size_bytes)?;
        let body = order.copy(size_bytes, contents.as_deref());
        self.api
            .create_clone(&origin, &body)
            .await
            .map_err(|status| match status.code() {
                Code::InvalidArgument if order.class.encrypted => {
                    Status::invalid_argument(format!(
                        "cannot copy volume {} with the {SECRET_KEY} of this class: {}",
                        origin.volume,
                        status.message()
                    ))
                }
                _ => status,
            })
    }

    /// A copy of a volume that was never used must be formatted too. A volume that is unused now
    /// has always been.
    async fn contents_of(&self, origin: &Snapshot) -> Answer<Option<String>> {
        if let Some(contents) = origin.labels.get(labels::CONTENTS) {
            return Ok(Some(contents.clone()));
        }
        Ok(self
            .api
            .find_volume(&origin.volume)
            .await?
            .and_then(|mut volume| volume.labels.remove(labels::CONTENTS)))
    }

    async fn wait_ready(&self, mut volume: Volume) -> Answer<Volume> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while !volume.ready {
            let name = volume.name;
            let pending = || {
                Status::unavailable(format!(
                    "volume {name} is not ready yet; see `cluster status`"
                ))
            };
            if Instant::now() >= deadline {
                return Err(pending());
            }
            sleep(READY_POLL_INTERVAL).await;
            volume = self.api.find_volume(&name).await?.ok_or_else(pending)?;
        }
        Ok(volume)
    }
}
