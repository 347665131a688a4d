//! Chooses the replicas that an image is read from: those of the volume, and those of each of its
//! origins (S11).

use std::borrow::Cow;

use client_engine::volume::Stripe;
use node_daemon::recovery::image::Sources;
use node_daemon::recovery::survey::{self, FoundVolume, Labelled, Standing};
use node_store::store::offline::OfflineReplica;
use proto_base::catalogue::{Catalogue, Layer, MAX_ORIGINS, Origin};
use proto_base::id::Epoch;
use proto_base::text::printable;
use proto_cluster::cluster::VolumeSpec;

use super::Volumes;
use crate::failure::{ErrorKind, Failure, Outcome};

/// A sentence names at most this many snapshots, the newest.
const MAX_NAMES: usize = 10;

/// How an image is assembled.
pub(super) struct Plan<'a> {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// The volume, then its origin, and so on.
    pub levels: Vec<Level<'a>>,
    /// The parts that cannot be read, one sentence each.
    pub gaps: Vec<String>,
    /// The replicas that were chosen, one line each.
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

/// One layer of one volume, with its ancestors.
pub(super) struct Level<'a> {
    pub stripe: Stripe,
    /// Bytes from here on read as zeroes.
    pub size: u64,
    pub mirrors: Vec<Mirror<'a>>,
}

pub(super) struct Mirror<'a> {
    /// `None` if no replica holds it.
    pub sources: Option<Sources<'a>>,
    /// The snapshot that supplies its absent blocks.
    pub origin: Option<Origin>,
}

impl<'a> Plan<'a> {
    /// Plans the image of a volume, or of its snapshot.
    ///
    /// # Errors
    /// No replica knows the snapshot.
    pub fn new(
        volumes: &Volumes<'a>,
        volume: &FoundVolume<'a, OfflineReplica>,
        spec: &VolumeSpec,
        snapshot: Option<&str>,
    ) -> Outcome<Self> {
        let catalogue = volume.catalogue().map_or_else(Cow::default, Cow::Borrowed);
        let (layer, name, size) = match snapshot {
            None => (catalogue.head(), spec.name.clone(), spec.size),
            Some(name) => {
                let (layer, snapshot) = catalogue
                    .named(name)
                    .ok_or_else(|| unknown(spec, &catalogue, name))?;
                (
                    layer,
                    format!("{}@{name}", spec.name),
                    snapshot.size.min(spec.size),
                )
            }
        };
        let mut plan = Self {
            name,
            size,
            levels: vec![],
            gaps: vec![],
            notes: vec![],
            warnings: vec![],
        };
        if let Some(names) = snapshot_names(&catalogue)
            && snapshot.is_none()
        {
            plan.notes.push(format!(
                "volume {} has the snapshots {names}; --snapshot NAME reads one",
                spec.name
            ));
        }
        if catalogue.version == 0
            && volume
                .replicas()
                .all(|replica| replica.superblock().epoch == Epoch(0))
        {
            let what = "has never been opened, so it is empty; if it is a new clone, read its origin's snapshot instead";
            plan.warnings.push(format!("volume {} {what}", spec.name));
        }
        plan.add_level(volume, spec, &catalogue, layer, size);
        plan.add_origins(volumes, spec.name.clone(), backup_of(volume));
        Ok(plan)
    }

    fn add_origins(
        &mut self,
        volumes: &Volumes<'a>,
        mut clone: String,
        mut backup: Option<String>,
    ) {
        while let Some(origin) = self
            .levels
            .last()
            .and_then(|level| level.mirrors.iter().find_map(|it| it.origin))
        {
            if self.levels.len() > MAX_ORIGINS {
                return self.gaps.push(format!(
                    "{} has more than {MAX_ORIGINS} nested origins",
                    self.name
                ));
            }
            if let Some(backup) = &backup {
                return self.gaps.push(format!(
                    "volume {clone} is an unfinished live restore, and its other blocks are only in backup {backup}"
                ));
            }
            let found = volumes
                .get(&origin.volume)
                .and_then(|volume| Some((volume, volume.spec()?)));
            let Some((volume, spec)) = found else {
                let id = origin.volume;
                return self.gaps.push(format!(
                    "volume {clone} is a clone, and no replica of its origin {id} was found"
                ));
            };
            let found = volume
                .catalogue()
                .and_then(|catalogue| Some((catalogue, catalogue.layer(origin.layer)?)));
            let Some((catalogue, layer)) = found.filter(|(_, layer)| layer.frozen.is_some()) else {
                let what = format!("no replica of volume {} has its origin", spec.name);
                return self
                    .gaps
                    .push(format!("volume {clone} is a clone, and {what}"));
            };
            self.add_level(volume, &spec, catalogue, layer, origin.size);
            clone = spec.name;
            backup = backup_of(volume);
        }
    }

    fn add_level(
        &mut self,
        volume: &FoundVolume<'a, OfflineReplica>,
        spec: &VolumeSpec,
        catalogue: &Catalogue,
        layer: &Layer,
        size: u64,
    ) {
        let is_top = self.levels.is_empty();
        let what = match (&layer.snapshot, layer.frozen) {
            (Some(snapshot), _) => format!("snapshot {}@{}", spec.name, printable(&snapshot.name)),
            (None, Some(_)) => format!("a deleted snapshot of volume {}", spec.name),
            (None, None) => format!("volume {}", spec.name),
        };
        let mut mirrors = Vec::new();
        let mut lost = Vec::new();
        for position in 0..spec.stripes {
            let standing = survey::standing(
                volume
                    .mirror_at(position)
                    .map_or(&[][..], |id| volume.mirror(id)),
                None,
            );
            let Some(sources) = Sources::of_layer(&standing, catalogue, layer) else {
                lost.push(position.to_string());
                mirrors.push(Mirror {
                    sources: None,
                    origin: None,
                });
                continue;
            };
            let mirror = if is_top {
                format!("mirror {position}")
            } else {
                format!("{what}, mirror {position}")
            };
            let paths: Vec<_> = sources
                .current
                .iter()
                .map(|replica| replica.path.display().to_string())
                .collect();
            self.notes
                .push(format!("{mirror}: reading {}", paths.join(", ")));
            if sources.current.iter().any(|it| it.has_lost_superblocks()) {
                self.gaps.push(format!(
                    "{mirror} is read from a replica without superblocks, which may be outdated or incomplete"
                ));
            }
            // A frozen layer is the same on every replica that covers it.
            if let Some(risk) = staleness(spec, &standing)
                && layer.frozen.is_none()
            {
                self.warnings.push(format!("{mirror}: {risk}"));
            }
            // A replica that has missed a flattening still depends on the origin.
            let unfilled = sources
                .current
                .iter()
                .filter(|replica| replica.label.watermark() < catalogue.flattened);
            let former = unfilled
                .filter_map(|replica| replica.label.catalogue.as_ref()?.origin)
                .next();
            mirrors.push(Mirror {
                sources: Some(sources),
                origin: catalogue.origin.or(former),
            });
        }
        if !lost.is_empty() {
            self.gaps.push(format!(
                "no replica holds mirror {} of {what}",
                lost.join(", ")
            ));
        }
        if layer.damaged {
            self.gaps
                .push(format!("{what} has lost blocks in a forced recovery"));
        }
        let stripe = Stripe {
            chunk: spec.chunk_size.into(),
            width: spec.stripes.into(),
        };
        self.levels.push(Level {
            stripe,
            size,
            mirrors,
        });
    }
}

/// The backup that any replica of a live restore still has as its origin (B8).
fn backup_of(volume: &FoundVolume<'_, OfflineReplica>) -> Option<String> {
    volume.replicas().find_map(|replica| {
        Some(
            replica
                .label
                .catalogue
                .as_ref()?
                .backup
                .as_ref()?
                .to_string(),
        )
    })
}

/// Why a mirror's live data may be stale.
fn staleness(spec: &VolumeSpec, standing: &Standing<OfflineReplica>) -> Option<String> {
    let found = standing.in_sync.len() + standing.stale.len();
    let expected = (spec.replicas as usize).max(standing.in_sync.len() + standing.missing.len());
    if standing.in_sync.is_empty() {
        return Some("no in-sync replica was found, so the data is stale".into());
    }
    let missing = expected.saturating_sub(found).max(standing.missing.len());
    (missing > 0)
        .then(|| format!("{missing} of {expected} replicas are missing, so the data may be stale"))
}

/// `None` if there is no snapshot.
fn snapshot_names(catalogue: &Catalogue) -> Option<String> {
    let names: Vec<_> = catalogue
        .snapshots()
        .map(|(_, snapshot)| printable(&snapshot.name))
        .collect();
    let (older, newest) = names.split_at(names.len().saturating_sub(MAX_NAMES));
    let more = if older.is_empty() {
        String::new()
    } else {
        format!(" and {} older ones", older.len())
    };
    (!names.is_empty()).then(|| format!("{}{more}", newest.join(", ")))
}

fn unknown(spec: &VolumeSpec, catalogue: &Catalogue, name: &str) -> Failure {
    let known = snapshot_names(catalogue).unwrap_or("none".into());
    Failure::new(format!(
        "the replicas of volume {} have no snapshot {}; they have {known}",
        spec.name,
        printable(name)
    ))
    .of_kind(ErrorKind::NotFound)
    .next("add the other pools' paths; --list shows every snapshot")
}
