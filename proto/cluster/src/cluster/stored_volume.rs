//! The JSON form of a [`VolumeInfo`], which raft stores and commands print.
//!
//! Its keys and their order are released. The [`Lifecycle`] is therefore spread over `healing` and
//! `snapshots`. Each conversion names every field, so the compiler asks where a new field is
//! stored.

use proto_base::catalogue::{Origin, Pending};
use proto_base::id::{Epoch, VolumeId};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize)]
#[serde(rename = "VolumeInfo", expecting = "struct VolumeInfo")]
pub(super) struct StoredVolume {
    id: VolumeId,
    name: String,
    size: u64,
    replicas: u32,
    chunk_size: u32,
    min_in_sync: u32,
    write_cache: bool,
    state: VolumeState,
    mirrors: Vec<MirrorInfo>,
    export: Option<String>,
    session: VolumeSession,
    recover_unix_ms: Option<u64>,
    resync_limit: Option<u64>,
    created_unix_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    access: VolumeAccess,
    #[serde(default, skip_serializing_if = "is_default")]
    healing: StoredHealing,
    #[serde(default, skip_serializing_if = "is_default")]
    resize: VolumeResize,
    #[serde(default, skip_serializing_if = "is_default")]
    options: VolumeOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    snapshots: SnapshotDocument,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct StoredHealing {
    caretaker: Option<Caretaker>,
    maintenance_epoch: Option<Epoch>,
    scrub: Option<Scrub>,
    last_scrub: Option<Scrub>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    incomplete: bool,
}

/// The object under the key `snapshots`. A gRPC message carries it as a document.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotDocument {
    catalogue: u64,
    stored: u64,
    count: u32,
    damaged: u32,
    layers: u32,
    clones: u32,
    #[serde(skip_serializing_if = "is_default")]
    origin: Option<Origin>,
    #[serde(skip_serializing_if = "is_default")]
    restore: Option<Box<LiveRestore>>,
    #[serde(skip_serializing_if = "is_default")]
    origin_damaged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pending: Option<Pending>,
    #[serde(skip_serializing_if = "is_default")]
    failure: Option<CancelledChange>,
    #[serde(skip_serializing_if = "is_default")]
    schedule: Option<VolumeSchedule>,
    #[serde(skip_serializing_if = "is_default")]
    hidden: bool,
    #[serde(skip_serializing_if = "is_default")]
    trash: Option<Box<TrashEntry>>,
    #[serde(skip_serializing_if = "is_default")]
    reclaimable: bool,
    #[serde(skip_serializing_if = "is_default")]
    evicted: bool,
    #[serde(skip_serializing_if = "is_default")]
    protected: bool,
}

impl SnapshotDocument {
    /// Leaves out the claim and the import's mark, which are stored under `healing`.
    pub fn new(snapshots: VolumeSnapshots, lifecycle: Lifecycle) -> Self {
        let VolumeSnapshots {
            catalogue,
            stored,
            count,
            damaged,
            layers,
            clones,
            origin,
            restore,
            origin_damaged,
            pending,
            failure,
            schedule,
        } = snapshots;
        let Lifecycle {
            hidden,
            trash,
            reclaimable,
            evicted,
            protected,
            claim: _,
            import_incomplete: _,
        } = lifecycle;
        Self {
            catalogue,
            stored,
            count,
            damaged,
            layers,
            clones,
            origin,
            restore,
            origin_damaged,
            pending,
            failure,
            schedule,
            hidden,
            trash,
            reclaimable,
            evicted,
            protected,
        }
    }

    /// Takes the two values that [`Self::new`] leaves out.
    pub fn split(
        self,
        claim: Option<String>,
        import_incomplete: bool,
    ) -> (VolumeSnapshots, Lifecycle) {
        let Self {
            catalogue,
            stored,
            count,
            damaged,
            layers,
            clones,
            origin,
            restore,
            origin_damaged,
            pending,
            failure,
            schedule,
            hidden,
            trash,
            reclaimable,
            evicted,
            protected,
        } = self;
        let snapshots = VolumeSnapshots {
            catalogue,
            stored,
            count,
            damaged,
            layers,
            clones,
            origin,
            restore,
            origin_damaged,
            pending,
            failure,
            schedule,
        };
        let lifecycle = Lifecycle {
            hidden,
            trash,
            reclaimable,
            evicted,
            protected,
            claim,
            import_incomplete,
        };
        (snapshots, lifecycle)
    }
}

impl From<VolumeInfo> for StoredVolume {
    fn from(volume: VolumeInfo) -> Self {
        let VolumeInfo {
            id,
            name,
            size,
            replicas,
            chunk_size,
            min_in_sync,
            write_cache,
            state,
            mirrors,
            export,
            session,
            recover_unix_ms,
            resync_limit,
            created_unix_ms,
            access,
            healing,
            resize,
            options,
            snapshots,
            lifecycle,
        } = volume;
        let VolumeHealing {
            caretaker,
            maintenance_epoch,
            scrub,
            last_scrub,
        } = healing;
        let healing = StoredHealing {
            caretaker,
            maintenance_epoch,
            scrub,
            last_scrub,
            claim: lifecycle.claim.clone(),
            incomplete: lifecycle.import_incomplete,
        };
        let snapshots = SnapshotDocument::new(snapshots, lifecycle);
        Self {
            id,
            name,
            size,
            replicas,
            chunk_size,
            min_in_sync,
            write_cache,
            state,
            mirrors,
            export,
            session,
            recover_unix_ms,
            resync_limit,
            created_unix_ms,
            access,
            healing,
            resize,
            options,
            snapshots,
        }
    }
}

impl From<StoredVolume> for VolumeInfo {
    fn from(stored: StoredVolume) -> Self {
        let StoredVolume {
            id,
            name,
            size,
            replicas,
            chunk_size,
            min_in_sync,
            write_cache,
            state,
            mirrors,
            export,
            session,
            recover_unix_ms,
            resync_limit,
            created_unix_ms,
            access,
            healing,
            resize,
            options,
            snapshots,
        } = stored;
        let StoredHealing {
            caretaker,
            maintenance_epoch,
            scrub,
            last_scrub,
            claim,
            incomplete,
        } = healing;
        let healing = VolumeHealing {
            caretaker,
            maintenance_epoch,
            scrub,
            last_scrub,
        };
        let (snapshots, lifecycle) = snapshots.split(claim, incomplete);
        Self {
            id,
            name,
            size,
            replicas,
            chunk_size,
            min_in_sync,
            write_cache,
            state,
            mirrors,
            export,
            session,
            recover_unix_ms,
            resync_limit,
            created_unix_ms,
            access,
            healing,
            resize,
            options,
            snapshots,
            lifecycle,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::from_stored;

    const STORED: &str = concat!(
        r#"{"id":"00000000-0000-0000-0000-000000000001","name":"db","size":4096,"replicas":3,"#,
        r#""chunk_size":4096,"min_in_sync":1,"write_cache":true,"state":"Ready","mirrors":[],"#,
        r#""export":null,"session":{"epoch":0,"state":"Never","settled":false},"#,
        r#""recover_unix_ms":null,"resync_limit":null,"created_unix_ms":5,"#,
        r#""healing":{"caretaker":null,"maintenance_epoch":null,"scrub":null,"last_scrub":null,"#,
        r#""claim":"tool","incomplete":true},"#,
        r#""snapshots":{"catalogue":2,"stored":2,"count":1,"damaged":0,"layers":1,"clones":0,"#,
        r#""hidden":true,"reclaimable":true,"evicted":true,"protected":true}}"#,
    );

    #[test]
    fn the_life_cycle_keeps_its_released_keys() {
        let volume: VolumeInfo = from_stored(STORED.as_bytes()).unwrap();
        let expected = Lifecycle {
            hidden: true,
            trash: None,
            reclaimable: true,
            evicted: true,
            protected: true,
            claim: Some("tool".into()),
            import_incomplete: true,
        };
        assert_eq!(volume.lifecycle, expected);
        assert_eq!(serde_json::to_string(&volume).unwrap(), STORED);
    }

    #[test]
    fn an_unknown_key_is_refused_at_any_depth() {
        for key in ["claim", "evicted"] {
            let later = STORED.replace(key, "later");
            let error = from_stored::<VolumeInfo>(later.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("unknown field"), "{error}");
        }
    }
}
