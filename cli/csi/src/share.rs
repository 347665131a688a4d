//! What the controller and the workers both know of a share.
//!
//! Only a worker knows the addresses from which it reaches the gateways, so it is admitted in steps:
//!
//! 1. Attaching gives the volume a label for the worker.
//! 2. A worker that finds its label writes its addresses there, and then adds them to the share's
//!    list.
//! 3. Detaching revokes the label's addresses, and then removes the label. It needs no worker.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cli_api::volumes::Volume;
use tonic::Status;
use uuid::Uuid;

use crate::{Answer, Map, labels, names};

const PROTOCOL: &str = "nfs";
/// The label of a worker that has no address yet. It reserves the room for an IPv4 address.
pub const NO_ADDRESS: &str = "not-yet-mounted";

/// The key is short, because the room for labels limits the number of a share's workers.
pub fn client_label(node: &str) -> String {
    format!("{}{}", labels::CLIENT_PREFIX, &names::digest(node)[..10])
}

/// The labels of the workers to which the share is attached.
pub fn client_labels(volume: &Volume) -> impl Iterator<Item = &String> {
    volume
        .labels
        .keys()
        .filter(|key| key.starts_with(labels::CLIENT_PREFIX))
}

pub fn addresses_in(label: &str) -> BTreeSet<IpAddr> {
    label
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect()
}

/// Those of `addresses` that no label other than `own` holds. A new worker may have the address of
/// a lost worker.
pub fn revocable(volume: &Volume, own: &str, mut addresses: BTreeSet<IpAddr>) -> Vec<String> {
    for key in client_labels(volume).filter(|key| *key != own) {
        addresses = &addresses - &addresses_in(&volume.labels[key]);
    }
    addresses.iter().map(IpAddr::to_string).collect()
}

/// A share's publish context. Kubernetes stores it, so later drivers must still read this form.
pub struct ShareAttachment {
    pub id: Uuid,
    /// `HOST:PORT`, beginning with the owner.
    pub addresses: Vec<String>,
    pub read_only: bool,
}

impl ShareAttachment {
    pub fn context(&self) -> Map {
        Map::from([
            ("protocol".to_owned(), PROTOCOL.to_owned()),
            ("id".to_owned(), self.id.to_string()),
            ("addresses".to_owned(), self.addresses.join(" ")),
            ("readOnly".to_owned(), self.read_only.to_string()),
        ])
    }

    /// `None` for the context of a block volume.
    pub fn parse(context: &Map) -> Answer<Option<Self>> {
        if context.get("protocol").is_none_or(|it| it != PROTOCOL) {
            return Ok(None);
        }
        Self::read(context).map(Some).ok_or_else(|| {
            Status::invalid_argument(
                "the publish_context does not describe a share; attach it again",
            )
        })
    }

    fn read(context: &Map) -> Option<Self> {
        let addresses = context.get("addresses")?.split_whitespace();
        Some(Self {
            id: context.get("id")?.parse().ok()?,
            addresses: addresses.map(str::to_owned).collect(),
            read_only: context.get("readOnly")?.parse().ok()?,
        })
    }
}
