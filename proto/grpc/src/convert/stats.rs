//! Conversion of the messages in `stats.proto`, whose fields have the names of those in
//! [`proto_cluster::stats`].

use proto_cluster::disk_health::DiskHealth;
use proto_cluster::json::from_document;
use proto_cluster::stats::*;

use super::*;

/// A value whose field in a message has the type `P`.
trait Field<P>: Sized {
    fn encode(self) -> P;
    fn decode(name: &'static str, field: P) -> Checked<Self>;
}

macro_rules! fields {
    ($($type:ty as $pb:ty: $encode:expr, $decode:expr;)*) => {$(
        impl Field<$pb> for $type {
            fn encode(self) -> $pb {
                let encode: fn(Self) -> $pb = $encode;
                encode(self)
            }
            fn decode(name: &'static str, field: $pb) -> Checked<Self> {
                let decode: fn(&'static str, $pb) -> Checked<Self> = $decode;
                decode(name, field)
            }
        }
    )*};
}

fields! {
    u64 as u64: u64::from, |_, number| Ok(number);
    bool as bool: bool::from, |_, flag| Ok(flag);
    String as String: String::from, |_, text| Ok(text);
    Epoch as u64: |Epoch(epoch)| epoch, |_, epoch| Ok(Epoch(epoch));
    NodeId as u64: |NodeId(id)| id, |_, id| Ok(NodeId(id));
    VolumeId as Vec<u8>: Vec::from, |name, id: Vec<u8>| volume_id(name, &id);
    ReplicaId as Vec<u8>: Vec::from, |name, id: Vec<u8>| replica_id(name, &id);
    DiskHealth as Vec<u8>: |disk| to_document(&disk), |name, json: Vec<u8>| from_document(name, &json);
    LimitUnit as i32: |unit| unit as i32, |name, at| variant(name, at, &[LimitUnit::Operations, LimitUnit::Bytes]);
    LimitScope as i32: |scope| scope as i32,
        |name, at| variant(name, at, &[LimitScope::All, LimitScope::Read, LimitScope::Write]);
}

fn variant<T: Copy>(name: &'static str, number: i32, variants: &[T]) -> Checked<T> {
    let known = usize::try_from(number).ok().and_then(|at| variants.get(at));
    known
        .copied()
        .ok_or_else(|| BadMessage::new(name, format!("unknown value {number}")))
}

impl<P, T: Default + Into<P> + TryFrom<P, Error = BadMessage>> Field<Option<P>> for T {
    fn encode(self) -> Option<P> {
        Some(self.into())
    }
    fn decode(_: &'static str, field: Option<P>) -> Checked<Self> {
        optional(field)
    }
}

impl<P, T: Field<P>> Field<Vec<P>> for Vec<T> {
    fn encode(self) -> Vec<P> {
        self.into_iter().map(T::encode).collect()
    }
    fn decode(name: &'static str, field: Vec<P>) -> Checked<Self> {
        field
            .into_iter()
            .map(|item| T::decode(name, item))
            .collect()
    }
}

macro_rules! messages {
    ($($type:ident { $($field:ident),* })*) => {$(
        impl From<$type> for pb::$type {
            fn from(value: $type) -> Self {
                Self { $($field: Field::encode(value.$field)),* }
            }
        }
        impl TryFrom<pb::$type> for $type {
            type Error = BadMessage;
            fn try_from(pb: pb::$type) -> Checked<Self> {
                Ok(Self { $($field: Field::decode(stringify!($field), pb.$field)?),* })
            }
        }
        fields! { $type as pb::$type: pb::$type::from, |_, pb: pb::$type| pb.try_into(); }
    )*};
}

messages! {
    Histogram { counts, sum }
    OpStats { ops, bytes, errors, latency_us, size_bytes }
    GatewaySample { name, started_unix_ms, uptime_us, volumes, unresponsive, forwarding }
    ForwardingSample { name, initiators }
    VolumeSample {
        volume, name, epoch, size, read, write, flush, discard, queue_depth, stalls, stalled_us, longest_stall_us,
        current_stall_us, resync_bytes, reconcile_bytes, checksum_errors, damage, throttle, report, initiators
    }
    ReplicaDamage { replica, blocks }
    ThrottleSample { delayed, delayed_us, waiting, limits }
    LimitSample { unit, scope, limit, permitted, charged, burst_balance, burst_capacity }
    InitiatorSample { name, alias, address, read_only, age_ms }
    MemberSample { id, name, started_unix_ms, uptime_us, pools, replicas, disks }
    DiskStats { read, write, sync, checksum_errors }
    PoolSample { name, capacity, free, disk }
    ReplicaSample {
        replica, volume, pool, problem, dirty_regions, disk, layout, snapshot_bytes, area_bytes, area_full,
        sweep_lacks_space, data_bytes
    }
}
