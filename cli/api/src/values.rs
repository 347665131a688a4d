//! The limited values in requests. Each has its rule in one place, for both the OpenAPI document
//! and the parser.
//!
//! Only parsing checks a value. A client wraps any value, and the server refuses an invalid one.

use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE, MAX_MIRRORS, MAX_REPLICAS};
use proto_cluster::check::{MAX_NAME, check_name};
use proto_cluster::cluster::{
    self, LimitKind, MAX_LABEL_KEY_BYTES, MAX_LABEL_VALUE_BYTES, MAX_LABELS, Schedule,
};
use serde::{Deserialize, Serialize};
use utoipa::openapi::schema::Schema;
use utoipa::openapi::{ObjectBuilder, RefOr, Type};
use utoipa::{PartialSchema, ToSchema};

/// The largest chunk that the cluster accepts.
pub const MAX_CHUNK_BYTES: u32 = 16 << 20;
/// The last millisecond of the year 9999.
const MAX_UNIX_MS: u64 = 253_402_300_799_999;

/// Declares a type that wraps `$inner`, with its schema and its check.
macro_rules! value {
    ($name:ident($inner:ty), $from:literal, $schema:expr, $check:expr) => {
        #[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
        #[serde(try_from = $from)]
        pub struct $name(pub $inner);

        impl TryFrom<$inner> for $name {
            type Error = String;

            fn try_from(value: $inner) -> Result<Self, String> {
                $check(&value).map(|()| Self(value))
            }
        }

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                $schema.into()
            }
        }

        impl ToSchema for $name {}
    };
}

macro_rules! numbers {
    ($($name:ident: $range:expr, $step:expr, $description:literal;)*) => {$(
        value!($name(u64), "u64", number_schema($range, $step, $description), |value: &u64| {
            check_number(*value, $range, $step)
        });
    )*};
}

numbers! {
    SizeBytes: BLOCK_SIZE..=MAX_MIRROR_SIZE * MAX_MIRRORS as u64, BLOCK_SIZE, "A size in bytes.";
    ChunkBytes: BLOCK_SIZE..=MAX_CHUNK_BYTES.into(), BLOCK_SIZE, "A power of two.";
    ReplicaCount: 1..=MAX_REPLICAS as u64, 1, "A number of replicas of each mirror.";
    StripeCount: 1..=MAX_MIRRORS as u64, 1, "The number of mirrors in the stripe.";
    Iops: 0..=*LimitKind::Iops.range().end(), 1, "Requests per second. 0 is no limit.";
    Bandwidth: 0..=*LimitKind::Bandwidth.range().end(), 1, "Bytes per second, at least 4096. 0 is no limit.";
    JobLimit: cluster::MIN_JOB_LIMIT..=*LimitKind::Bandwidth.range().end(), 1, "Bytes per second to or from a repository.";
    BurstMs: 0..=cluster::MAX_BURST_MS, 1, "How long a rested volume may run at twice its limits. 0 is never.";
    NodeTimeoutMs: widen(cluster::NODE_TIMEOUTS_MS), 1, "The silence after which a node counts as failed, unless its round trips are long.";
    IntervalMs: Schedule::MIN_EVERY_MS..=Schedule::MAX_EVERY_MS, 1, "The time between two snapshots.";
    InitiatorTimeoutSecs: widen(cluster::INITIATOR_TIMEOUTS_SECS), 1, "The time within which a silent initiator is dropped.";
    DelayMs: 0..=MAX_UNIX_MS, 1_000, "A time in milliseconds. 0 is never.";
    BackgroundShare: cluster::HealingSettings::BACKGROUND_SHARES, 1, "The percentage of a busy disk's time for background work.";
    ShutdownWaitMs: cluster::HealingSettings::SHUTDOWN_WAITS_MS, 1, "How long a host that shuts down may keep serving other hosts.";
    MirrorNumber: 0..=MAX_MIRRORS as u64 - 1, 1, "A mirror's position in the stripe, from 0.";
    TtlMs: 1_000..=cluster::MAX_API_TOKEN_TTL_MS, 1, "How long a token is valid.";
    PeriodMs: Schedule::MIN_EVERY_MS..=Schedule::MAX_EVERY_MS, 1, "A time in milliseconds.";
    KeepCount: 0..=Schedule::MAX_KEPT, 1, "A number of snapshots to keep.";
    QuotaBytes: 0..=(1 << 53) - 1, 1, "A quota in bytes.";
    LockMs: 0..=cluster::MAX_API_TOKEN_TTL_MS, 1, "The longest snapshot lock. 0 forbids locks.";
    NotifierDelayMs: cluster::NOTIFIER_DELAYS_MS, 1, "How long a fault or a recovery lasts before it is reported.";
    MuteMs: cluster::MUTE_DURATIONS_MS, 1, "How long a finding is muted.";
    HeartbeatMs: cluster::NOTIFIER_HEARTBEATS_MS, 1, "The time between two heartbeats.";
    UnixMs: 0..=MAX_UNIX_MS, 1, "Milliseconds since 1970 in UTC.";
}

fn number_schema(
    range: std::ops::RangeInclusive<u64>,
    step: u64,
    description: &str,
) -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .format(Some(utoipa::openapi::SchemaFormat::KnownFormat(
            utoipa::openapi::KnownFormat::Int64,
        )))
        .minimum(Some(*range.start()))
        .maximum(Some(*range.end()))
        .multiple_of((step > 1).then_some(step))
        .description(Some(description))
}

fn check_number(value: u64, range: std::ops::RangeInclusive<u64>, step: u64) -> Result<(), String> {
    if !range.contains(&value) {
        return Err(format!(
            "{value} is not between {} and {}",
            range.start(),
            range.end()
        ));
    }
    if !value.is_multiple_of(step) {
        return Err(format!("{value} is not a multiple of {step}"));
    }
    Ok(())
}

value!(
    Name(String),
    "String",
    text_schema("^[A-Za-z0-9][A-Za-z0-9._-]*$", MAX_NAME)
        .description(Some("A volume's name cannot contain `_`.")),
    |name: &str| check_name("the name", name).map_err(|bad| bad.to_string())
);

fn text_schema(pattern: &str, max_length: usize) -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::String)
        .pattern(Some(pattern))
        .max_length(Some(max_length))
}

value!(
    Labels(cluster::Labels),
    "cluster::Labels",
    labels_schema(),
    check_labels
);

fn labels_schema() -> ObjectBuilder {
    let value = text_schema(r"^[^\x00-\x1f\x7f-\x9f]*$", MAX_LABEL_VALUE_BYTES);
    ObjectBuilder::new()
        .property_names(Some(Schema::Object(
            text_schema("^[A-Za-z0-9][A-Za-z0-9._/-]*$", MAX_LABEL_KEY_BYTES).build(),
        )))
        .additional_properties(Some(value))
        .max_properties(Some(MAX_LABELS))
        .description(Some(
            "Values by key. The keys and values of one object have at most 1024 bytes together.",
        ))
}

/// A schema counts characters, so the limits in bytes are left to the cluster.
fn check_labels(labels: &cluster::Labels) -> Result<(), String> {
    if labels.len() > MAX_LABELS {
        return Err(format!(
            "there are {} labels, at most {MAX_LABELS} are allowed",
            labels.len()
        ));
    }
    for (key, value) in labels {
        let narrow = value
            .chars()
            .map(|c| {
                if c.is_ascii() || c.is_control() {
                    c
                } else {
                    '?'
                }
            })
            .collect();
        cluster::check_labels(&[(key.clone(), narrow)].into())
            .map_err(|refusal| refusal.to_string())?;
    }
    Ok(())
}

fn widen(range: std::ops::RangeInclusive<u32>) -> std::ops::RangeInclusive<u64> {
    u64::from(*range.start())..=u64::from(*range.end())
}

/// Converts a value whose range fits 32 bits.
pub fn narrow(value: u64) -> u32 {
    value.try_into().unwrap_or(u32::MAX)
}
