//! One volume group as `lvm fullreport` describes it.

use std::path::PathBuf;
use std::str::FromStr;

use proto_base::id::ReplicaId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::tags::{self, Owner};

/// The columns to request for each part of the report.
pub(super) const FIELDS: [(&str, &str); 5] = [
    ("vg", "vg_name,vg_uuid,vg_extent_size,vg_tags"),
    ("pv", "pv_name,pv_uuid,pv_free,pv_missing,pv_allocatable"),
    (
        "lv",
        "lv_name,lv_uuid,lv_size,lv_tags,lv_attr,lv_active_locally,lv_health_status,lv_when_full,pool_lv,\
         data_percent,metadata_percent",
    ),
    ("pvseg", "pv_uuid,lv_uuid,pvseg_size"),
    // Not used, but every full report has this part.
    ("seg", "lv_uuid"),
];

/// A volume group.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    pub name: String,
    pub uuid: String,
    pub extent_bytes: u64,
    pub tags: Vec<String>,
    pub disks: Vec<PhysicalVolume>,
    pub volumes: Vec<LogicalVolume>,
}

/// One disk of a volume group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PhysicalVolume {
    pub uuid: String,
    /// `None` while LVM cannot find the device.
    pub device: Option<String>,
    pub free_bytes: u64,
    /// Stays set after the device returns, if the volume group changed meanwhile.
    pub missing: bool,
    pub allocatable: bool,
}

/// A logical volume of any owner.
#[derive(Clone, Debug, PartialEq)]
pub struct LogicalVolume {
    pub name: String,
    pub uuid: String,
    pub bytes: u64,
    /// What a thin volume has taken from its pool; otherwise its size.
    pub used_bytes: u64,
    /// What its md99 tags say; `None` for a foreign volume.
    pub replica: Option<(Owner, ReplicaId)>,
    /// Set in place of `replica` if it is that replica's snapshot area.
    pub area: Option<(Owner, ReplicaId)>,
    /// It has the tag [`tags::UNFORMATTED`].
    pub unformatted: bool,
    pub active: bool,
    /// Some of its extents are on a missing disk.
    pub partial: bool,
    /// It has thick snapshots, which `lvremove` would remove with it.
    pub has_snapshots: bool,
    /// The UUID of the physical volume and the size in bytes of each segment. Empty for thin
    /// volumes.
    pub segments: Vec<(String, u64)>,
    /// The thin pool that it is in.
    pub in_pool: Option<String>,
    /// Present if it is a thin pool.
    pub thin_pool: Option<ThinPool>,
}

/// The state of a thin pool. The percentages are 0 while it is inactive.
#[derive(Clone, Debug, PartialEq)]
pub struct ThinPool {
    pub data_percent: f64,
    pub metadata_percent: f64,
    pub errors_when_full: bool,
    /// `lv_health_status` of lvs(8): empty, `out_of_data`, `metadata_read_only`, `failed` and so
    /// on.
    pub health: String,
}

impl Report {
    /// Parses the output of `lvm fullreport` for [`FIELDS`], with sizes in bytes and flags as 0
    /// or 1.
    ///
    /// # Errors
    /// The output is not a report of one volume group.
    pub fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let Document { report: [rows] } = serde_json::from_slice::<Document<Rows>>(json)?;
        let [group] = rows.vg;
        if group.vg_extent_size == 0 {
            return Err(serde_json::Error::custom("the extent size is 0"));
        }
        Ok(Self {
            name: group.vg_name,
            uuid: group.vg_uuid,
            extent_bytes: group.vg_extent_size,
            tags: list(&group.vg_tags),
            disks: rows.pv.into_iter().map(PvRow::into_disk).collect(),
            volumes: rows
                .lv
                .into_iter()
                .map(|row| row.into_volume(&rows.pvseg, group.vg_extent_size))
                .collect(),
        })
    }

    /// The logical volume of this name.
    pub fn volume(&self, name: &str) -> Option<&LogicalVolume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Whether a disk is missing. LVM creates no volumes in a partial group.
    pub fn is_partial(&self) -> bool {
        self.disks.iter().any(|disk| disk.missing)
    }

    /// The device node of an active logical volume.
    pub fn device_path(&self, name: &str) -> PathBuf {
        ["/dev", &self.name, name].iter().collect()
    }

    /// The UUID that device-mapper has for an active logical volume.
    pub fn mapper_uuid(&self, volume: &LogicalVolume) -> String {
        format!(
            "LVM-{}{}",
            self.uuid.replace('-', ""),
            volume.uuid.replace('-', "")
        )
    }

    /// Updates the report for a logical volume that has been removed, which saves running another
    /// one.
    pub fn forget(&mut self, uuid: &str) {
        for volume in self.volumes.extract_if(.., |volume| volume.uuid == uuid) {
            for disk in &mut self.disks {
                disk.free_bytes += volume.bytes_on(disk);
            }
        }
    }
}

impl LogicalVolume {
    /// Bytes of this volume on `disk`.
    pub fn bytes_on(&self, disk: &PhysicalVolume) -> u64 {
        self.segments
            .iter()
            .filter(|(uuid, _)| *uuid == disk.uuid)
            .map(|(_, bytes)| bytes)
            .sum()
    }
}

/// Parses the output of `lvs -o lv_full_name`.
pub(super) fn full_names(json: &[u8]) -> serde_json::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Names {
        lv: Vec<Name>,
    }
    #[derive(Deserialize)]
    struct Name {
        lv_full_name: String,
    }
    let Document { report: [names] } = serde_json::from_slice::<Document<Names>>(json)?;
    Ok(names.lv.into_iter().map(|name| name.lv_full_name).collect())
}

#[derive(Deserialize)]
struct Document<T> {
    report: [T; 1],
}

#[derive(Deserialize)]
struct Rows {
    vg: [VgRow; 1],
    pv: Vec<PvRow>,
    lv: Vec<LvRow>,
    pvseg: Vec<SegmentRow>,
}

#[derive(Deserialize)]
struct VgRow {
    vg_name: String,
    vg_uuid: String,
    #[serde(deserialize_with = "number")]
    vg_extent_size: u64,
    vg_tags: String,
}

#[derive(Deserialize)]
struct PvRow {
    pv_name: String,
    pv_uuid: String,
    #[serde(deserialize_with = "number")]
    pv_free: u64,
    #[serde(deserialize_with = "flag")]
    pv_missing: bool,
    #[serde(deserialize_with = "flag")]
    pv_allocatable: bool,
}

#[derive(Deserialize)]
struct LvRow {
    lv_name: String,
    lv_uuid: String,
    #[serde(deserialize_with = "number")]
    lv_size: u64,
    lv_tags: String,
    lv_attr: String,
    #[serde(deserialize_with = "flag")]
    lv_active_locally: bool,
    lv_health_status: String,
    lv_when_full: String,
    pool_lv: String,
    data_percent: String,
    metadata_percent: String,
}

#[derive(Deserialize)]
struct SegmentRow {
    pv_uuid: String,
    lv_uuid: String,
    /// In extents, whatever the units.
    #[serde(deserialize_with = "number")]
    pvseg_size: u64,
}

impl PvRow {
    fn into_disk(self) -> PhysicalVolume {
        PhysicalVolume {
            uuid: self.pv_uuid,
            // LVM prints "[unknown]" for a device that it cannot find.
            device: self.pv_name.starts_with('/').then_some(self.pv_name),
            free_bytes: self.pv_free,
            missing: self.pv_missing,
            allocatable: self.pv_allocatable,
        }
    }
}

impl LvRow {
    fn into_volume(self, segments: &[SegmentRow], extent_bytes: u64) -> LogicalVolume {
        let tags = list(&self.lv_tags);
        let own_segments = segments
            .iter()
            .filter(|segment| segment.lv_uuid == self.lv_uuid);
        LogicalVolume {
            name: self.lv_name,
            bytes: self.lv_size,
            used_bytes: (self.lv_size as f64 * self.data_percent.parse::<f64>().unwrap_or(100.0)
                / 100.0) as u64,
            replica: tags::parse(&tags),
            area: tags::parse_area(&tags),
            unformatted: tags.iter().any(|tag| tag == tags::UNFORMATTED),
            active: self.lv_active_locally,
            partial: self.lv_health_status == "partial",
            has_snapshots: self.lv_attr.starts_with(['o', 'O']),
            segments: own_segments
                .map(|segment| (segment.pv_uuid.clone(), segment.pvseg_size * extent_bytes))
                .collect(),
            uuid: self.lv_uuid,
            in_pool: Some(self.pool_lv).filter(|pool| !pool.is_empty()),
            thin_pool: self.lv_attr.starts_with('t').then(|| ThinPool {
                data_percent: self.data_percent.parse().unwrap_or(0.0),
                metadata_percent: self.metadata_percent.parse().unwrap_or(0.0),
                errors_when_full: self.lv_when_full == "error",
                health: self.lv_health_status,
            }),
        }
    }
}

fn list(text: &str) -> Vec<String> {
    text.split(',')
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// LVM's JSON has strings only.
fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    u64::from_str(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(String::deserialize(deserializer)? == "1")
}
