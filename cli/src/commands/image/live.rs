//! Reads a volume through its gateway, beside the initiators that use it.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use client::initiator::{Command, Options, Session};
use proto::cluster::{ClusterView, VolumeInfo};

use super::export::Source;
use crate::bench::entry::Entry;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::image::Interrupts;
use crate::remote::OwnGateway;

const READ_16: u8 = 0x88;

pub(super) struct Reader {
    session: Session,
    block_bytes: u64,
}

impl Source for Reader {
    async fn read(&self, bytes: Range<u64>) -> Outcome<Bytes> {
        let (len, mut cdb) = (bytes.end - bytes.start, [0; 16]);
        cdb[0] = READ_16;
        cdb[2..10].copy_from_slice(&(bytes.start / self.block_bytes).to_be_bytes());
        cdb[10..14].copy_from_slice(&((len / self.block_bytes) as u32).to_be_bytes());
        let failed = |why: String| Failure::new(format!("cannot read the volume at byte {}: {why}", bytes.start));
        let response = self.session.checked(Command::new(&cdb).input(len as u32)).await;
        let data = response.map_err(|error| failed(error.to_string()))?.data;
        if data.len() as u64 == len { Ok(data) } else { Err(failed("the reply is short".into())) }
    }
}

/// Logs in and reads one block, as a host would. Returns when the data arrived.
pub(crate) async fn read_first_block(cluster: &Cluster, view: &ClusterView, volume: &VolumeInfo) -> Outcome<Instant> {
    let read = async |reader: &Reader| reader.read(0..proto::limits::BLOCK_SIZE).await.map(|_| Instant::now());
    with_reader(cluster, view, volume, read).await
}

/// Runs `work` in an iSCSI session. A restricted volume gets an entry in its access list for that time.
pub(super) async fn with_reader<T>(
    cluster: &Cluster,
    view: &ClusterView,
    volume: &VolumeInfo,
    work: impl AsyncFnOnce(&Reader) -> Outcome<T>,
) -> Outcome<T> {
    let mut interrupts = Interrupts::catch()?;
    let entry = Entry::add(cluster, volume).await?;
    let run = async {
        // Beside a remote gateway, the servers must not choose the portal.
        let portal = match OwnGateway::beside(&cluster.path) {
            Some(own) => Some(own.portal()?),
            None => view.portals(volume).into_iter().next(),
        };
        let portal = portal.map(|portal| portal.address).unwrap_or_default();
        let failed = |why: String| {
            Failure::new(format!("cannot log in to volume {} at {portal}: {why}", volume.name))
                .next("repeat the command on the gateway's host")
        };
        let addr = tokio::net::lookup_host(&portal).await.ok().and_then(|mut found| found.next());
        let addr = addr.ok_or_else(|| failed("the address does not resolve".into()))?;
        let mut options = Options::new(view.iqn(&volume.name));
        options.initiator = format!("iqn.2026-11.io.md99:export-image:{}", std::process::id());
        if let Some(Entry { initiator, chap }) = entry.clone() {
            (options.initiator, options.chap) = (initiator, Some(chap));
        }
        let session = Session::connect(addr, &options).await.map_err(|error| failed(error.to_string()))?;
        // From another host, a loopback portal may lead to another cluster's volume of the same name.
        let serial = session.inquiry(Some(0x80)).await.map_err(|error| failed(error.to_string()))?;
        if !serial.ends_with(volume.id.0.simple().to_string().as_bytes()) {
            return Err(failed("another volume of that name is served there".into()));
        }
        let capacity = session.read_capacity16().await.map_err(|error| failed(error.to_string()))?;
        let reader = Reader { session, block_bytes: capacity.block_len.max(512).into() };
        let result = work(&reader).await;
        // The image stands even if the logout fails.
        let _ = reader.session.logout().await;
        result
    };
    let result = interrupts.during(run).await;
    if let Some(entry) = entry {
        entry.remove(cluster, volume).await;
    }
    result
}
