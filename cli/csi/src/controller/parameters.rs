//! The parameters of StorageClasses and VolumeAttributesClasses, and the sizes of claims.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use cli_api::schedules::NewSchedule;
use cli_api::values::{IntervalMs, KeepCount, Name};
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE, MAX_MIRRORS, MAX_REPLICAS};
use proto_cluster::cluster::{
    LimitKind, MAX_BURST_MS, PoolClass, Protocol, QosChange, Schedule, VolumeSpec,
};
use tonic::Status;

use crate::{Answer, Map, names, pb};

/// Kubernetes' own parameters begin with this.
pub const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
/// A volume gets one mirror for each full multiple of this size, so that a small claim costs few
/// replicas.
const BYTES_PER_STRIPE: u64 = 32 << 30;
const MAX_VOLUME_BYTES: u64 = MAX_MIRROR_SIZE * MAX_MIRRORS as u64;

/// A unit's suffix and its value.
type Units = &'static [(&'static str, u64)];
const COUNT: Units = &[("", 1)];
const QUANTITY: Units = &[
    ("", 1),
    ("k", 1000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
];
const DURATION_MS: Units = &[
    ("ms", 1),
    ("s", 1000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", 86_400_000),
];

/// Each parameter with the limit that it sets.
const RATES: [(&str, LimitKind); 6] = [
    ("iops", LimitKind::Iops),
    ("readIops", LimitKind::ReadIops),
    ("writeIops", LimitKind::WriteIops),
    ("bandwidth", LimitKind::Bandwidth),
    ("readBandwidth", LimitKind::ReadBandwidth),
    ("writeBandwidth", LimitKind::WriteBandwidth),
];

#[derive(Debug)]
pub struct Class {
    pub replicas: u64,
    pub min_in_sync: u64,
    stripes: Option<u64>,
    pub write_cache: bool,
    /// Without it, a clone inherits the class of its source.
    pub pool_class: Option<PoolClass>,
    pub ha: bool,
    pub encrypted: bool,
    /// It applies only to shares.
    pub squash_root: bool,
    pub protocol: Protocol,
    /// It has every field, so that a clone inherits no limit from its source.
    pub limits: QosChange,
    pub schedule: Option<NewSchedule>,
}

impl Class {
    /// `attributes` are those of the claim's VolumeAttributesClass, which take precedence.
    pub fn parse(parameters: &Map, attributes: &Map) -> Answer<Self> {
        let mut reader = Reader::new(parameters);
        let replicas = reader
            .number("replicas", COUNT, 1..=MAX_REPLICAS as u64)?
            .unwrap_or(VolumeSpec::DEFAULT_REPLICAS.into());
        let mut limits = QosChange {
            limits: LimitKind::ALL.map(|kind| (kind, 0)).into(),
            burst_ms: Some(0),
        };
        for given in [reader.limits()?, parse_attributes(attributes)?] {
            limits.limits.extend(given.limits);
            limits.burst_ms = given.burst_ms.or(limits.burst_ms);
        }
        let class = Self {
            replicas,
            min_in_sync: reader
                .number("minInSync", COUNT, 1..=replicas)?
                .unwrap_or(VolumeSpec::DEFAULT_MIN_IN_SYNC.into()),
            stripes: reader.number("stripes", COUNT, 1..=MAX_MIRRORS as u64)?,
            write_cache: reader
                .parsed("writeCache", "true or false")?
                .unwrap_or(VolumeSpec::DEFAULT_WRITE_CACHE),
            pool_class: reader.parsed("class", "nvme, ssd, hdd or auto")?,
            ha: reader.parsed("ha", "true or false")?.unwrap_or(false),
            encrypted: reader
                .parsed("encrypted", "true or false")?
                .unwrap_or(false),
            squash_root: reader
                .parsed("squashRoot", "true or false")?
                .unwrap_or(false),
            protocol: reader
                .parsed("protocol", "iscsi or nvme")?
                .unwrap_or_default(),
            limits,
            schedule: reader.schedule()?,
        };
        reader.finish("StorageClass")?;
        Ok(class)
    }

    /// Whether the cluster chooses the number of mirrors of a blank volume, because only the
    /// cluster knows its disks.
    pub fn leaves_stripes_open(&self, size_bytes: u64) -> bool {
        self.stripes.is_none() && (2 * BYTES_PER_STRIPE..=MAX_MIRROR_SIZE / 2).contains(&size_bytes)
    }

    pub fn stripes(&self, size_bytes: u64) -> u64 {
        let usual = (size_bytes / BYTES_PER_STRIPE).clamp(1, VolumeSpec::DEFAULT_STRIPES.into());
        // A huge volume needs more mirrors, which also leave it room to grow.
        let needed = size_bytes
            .div_ceil(MAX_MIRROR_SIZE / 2)
            .min(MAX_MIRRORS as u64);
        self.stripes.unwrap_or(usual.max(needed))
    }
}

/// The limits that a VolumeAttributesClass names.
pub fn parse_attributes(attributes: &Map) -> Answer<QosChange> {
    let mut reader = Reader::new(attributes);
    let limits = reader.limits()?;
    reader.finish("VolumeAttributesClass")?;
    Ok(limits)
}

/// A snapshot class has no parameters.
pub fn refuse_any(parameters: &Map) -> Answer {
    Reader::new(parameters).finish("snapshot class")
}

/// Remembers the keys that were asked for, to refuse all others.
struct Reader<'a> {
    given: &'a Map,
    known: Vec<&'static str>,
}

impl<'a> Reader<'a> {
    fn new(given: &'a Map) -> Self {
        Self {
            given,
            known: Vec::new(),
        }
    }

    fn read<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Answer<Option<T>> {
        self.known.push(key);
        let Some(text) = self.given.get(key) else {
            return Ok(None);
        };
        let invalid = || {
            Status::invalid_argument(format!(
                "the parameter {key} is {text:?}, but must be {expected}"
            ))
        };
        parse(text).map(Some).ok_or_else(invalid)
    }

    fn parsed<T: std::str::FromStr>(
        &mut self,
        key: &'static str,
        expected: &str,
    ) -> Answer<Option<T>> {
        self.read(key, expected, |text| text.parse().ok())
    }

    fn number(
        &mut self,
        key: &'static str,
        units: Units,
        range: RangeInclusive<u64>,
    ) -> Answer<Option<u64>> {
        let expected = format!("a number from {} to {}", range.start(), range.end());
        self.read(key, &expected, |text| {
            scaled(text, units).filter(|value| range.contains(value))
        })
    }

    fn limits(&mut self) -> Answer<QosChange> {
        let mut limits = BTreeMap::new();
        for (key, kind) in RATES {
            let range = kind.range();
            let expected = format!(
                "0, or a quantity from {} to {}, such as 5000 or 50Mi",
                range.start(),
                range.end()
            );
            let rate = |text: &str| {
                scaled(text, QUANTITY).filter(|rate| *rate == 0 || range.contains(rate))
            };
            if let Some(rate) = self.read(key, &expected, rate)? {
                limits.insert(kind, rate);
            }
        }
        let burst = |text: &str| scaled(text, DURATION_MS).filter(|ms| *ms <= MAX_BURST_MS);
        let burst_ms = self.read("burst", "a time of at most 1d, such as 30s or 5m", burst)?;
        Ok(QosChange { limits, burst_ms })
    }

    fn schedule(&mut self) -> Answer<Option<NewSchedule>> {
        let intervals = Schedule::MIN_EVERY_MS..=Schedule::MAX_EVERY_MS;
        let interval = |text: &str| scaled(text, DURATION_MS).filter(|ms| intervals.contains(ms));
        let every_ms = self.read(
            "snapshotEvery",
            "a time from 10s to 366d, such as 15m or 1h",
            interval,
        )?;
        let repository = |text: &str| names::is_valid(text).then(|| text.to_owned());
        let backup_to = self.read("backupTo", "a repository's name", repository)?;
        let mut kept = 0;
        let mut rule = |key| -> Answer<KeepCount> {
            let count = self
                .number(key, COUNT, 0..=Schedule::MAX_KEPT)?
                .unwrap_or(0);
            kept += count;
            Ok(KeepCount(count))
        };
        let keep_last = rule("keepLast")?;
        let keep_hourly = rule("keepHourly")?;
        let keep_daily = rule("keepDaily")?;
        let keep_weekly = rule("keepWeekly")?;
        let Some(every_ms) = every_ms else {
            if kept > 0 || backup_to.is_some() {
                return Err(Status::invalid_argument(
                    "backupTo and the keep parameters need snapshotEvery",
                ));
            }
            return Ok(None);
        };
        if !(1..=Schedule::MAX_KEPT).contains(&kept) {
            return Err(Status::invalid_argument(format!(
                "snapshotEvery needs keepLast, keepHourly, keepDaily or keepWeekly, which keep 1 to {} in all",
                Schedule::MAX_KEPT
            )));
        }
        Ok(Some(NewSchedule {
            every_ms: IntervalMs(every_ms),
            keep_last: Some(keep_last),
            keep_hourly: Some(keep_hourly),
            keep_daily: Some(keep_daily),
            keep_weekly: Some(keep_weekly),
            backup_to: backup_to.map(Name),
            ..NewSchedule::default()
        }))
    }

    fn finish(self, class: &str) -> Answer {
        let is_known = |key: &str| key.starts_with(RESERVED_PREFIX) || self.known.contains(&key);
        let Some(unknown) = self.given.keys().find(|key| !is_known(key)) else {
            return Ok(());
        };
        let known = if self.known.is_empty() {
            "none".to_owned()
        } else {
            self.known.join(", ")
        };
        Err(Status::invalid_argument(format!(
            "the parameter {unknown:?} is unknown; a {class} takes {known}"
        )))
    }
}

/// A whole number and a unit. Zero needs no unit.
fn scaled(text: &str, units: Units) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let (digits, suffix) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    digits
        .parse::<u64>()
        .ok()?
        .checked_mul(units.iter().find(|(name, _)| *name == suffix)?.1)
}

/// The sizes that a request accepts, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SizeRange {
    least: u64,
    most: u64,
}

impl SizeRange {
    pub fn parse(range: Option<pb::CapacityRange>) -> Answer<Self> {
        let range = range.unwrap_or_default();
        match (
            u64::try_from(range.required_bytes),
            u64::try_from(range.limit_bytes),
        ) {
            (Ok(least), Ok(0)) => Ok(Self {
                least,
                most: u64::MAX,
            }),
            (Ok(least), Ok(most)) if least <= most => Ok(Self { least, most }),
            _ => Err(Status::invalid_argument(
                "the capacity_range is negative or empty",
            )),
        }
    }

    pub fn contains(self, size_bytes: u64) -> bool {
        (self.least..=self.most).contains(&size_bytes)
    }

    /// The smallest size of whole blocks that has `min_bytes`. A request without a size gets
    /// `default_bytes`.
    pub fn choose(self, min_bytes: u64, default_bytes: u64) -> Answer<u64> {
        let most = self.most.min(MAX_VOLUME_BYTES);
        let wanted = if self.least == 0 {
            default_bytes.min(most - most % BLOCK_SIZE)
        } else {
            self.least
        };
        let size = wanted.max(min_bytes).next_multiple_of(BLOCK_SIZE);
        if size > most {
            return Err(Status::out_of_range(format!(
                "the volume needs {size} bytes, but may have at most {most}"
            )));
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use cli_api::compatibility::encode;
    use cli_api::volumes::LimitsChange;

    use super::*;

    fn map(text: &str) -> Map {
        let pairs = text
            .split_whitespace()
            .filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn stripes_follow_the_size_unless_the_class_sets_them() {
        let class = |text| Class::parse(&map(text), &Map::new()).unwrap();
        assert_eq!(
            [1, 63, 64, 1024, 100 << 10].map(|gib| class("").stripes(gib << 30)),
            [1, 1, 2, 5, 13]
        );
        assert_eq!(class("stripes=4").stripes(1 << 30), 4);
        assert_eq!(
            [63, 64, 100 << 10].map(|gib| class("").leaves_stripes_open(gib << 30)),
            [false, true, false]
        );
        assert!(!class("stripes=4").leaves_stripes_open(64 << 30));
    }

    #[test]
    fn attributes_override_the_limits_of_the_class() {
        let class = Class::parse(&map("iops=5k bandwidth=50Mi burst=5m"), &map("iops=0")).unwrap();
        let expected = serde_json::json!({
            "iops": 0, "read_iops": 0, "write_iops": 0,
            "bandwidth": 50 << 20, "read_bandwidth": 0, "write_bandwidth": 0, "burst_ms": 300_000,
        });
        assert_eq!(
            serde_json::json!(LimitsChange::from(&class.limits)),
            expected
        );
        let change = parse_attributes(&map("writeIops=7")).unwrap();
        assert_eq!(encode(&LimitsChange::from(&change)), r#"{"write_iops":7}"#);
        assert!(parse_attributes(&map("replicas=2")).is_err());
    }

    #[test]
    fn bad_parameter_is_named() {
        for (text, named) in [
            ("replica=2", "replica"),
            ("replicas=0", "replicas"),
            ("replicas=2 minInSync=3", "minInSync"),
            ("ha=yes", "ha"),
            ("encrypted=yes", "encrypted"),
            ("protocol=fc", "protocol"),
            ("bandwidth=100", "bandwidth"),
            ("iops=99999999999999999Gi", "iops"),
            ("burst=30", "burst"),
            ("snapshotEvery=1h", "keepLast"),
            ("snapshotEvery=1s keepLast=1", "snapshotEvery"),
            ("backupTo=s3", "snapshotEvery"),
        ] {
            assert!(
                Class::parse(&map(text), &Map::new())
                    .unwrap_err()
                    .message()
                    .contains(named),
                "{text}"
            );
        }
        let class = Class::parse(
            &map("csi.storage.k8s.io/pvc/name=db snapshotEvery=1h keepDaily=7"),
            &Map::new(),
        );
        assert_eq!(
            class.unwrap().schedule.unwrap().keep_daily,
            Some(KeepCount(7))
        );
    }

    #[test]
    fn size_is_rounded_up_within_the_range() {
        let size = |required_bytes, limit_bytes| {
            SizeRange::parse(Some(pb::CapacityRange {
                required_bytes,
                limit_bytes,
            }))?
            .choose(8192, 1 << 30)
        };
        let sizes = [size(0, 0), size(1, 0), size(8193, 0), size(0, 20_000)].map(Result::unwrap);
        assert_eq!(sizes, [1 << 30, 8192, 12_288, 16_384]);
        for (required, limit) in [(8193, 8193), (0, 4096), (i64::MAX, 0), (-1, 0), (9, 8)] {
            assert!(size(required, limit).is_err(), "{required} {limit}");
        }
    }
}
