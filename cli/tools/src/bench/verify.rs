//! `cluster bench --verify`: the verifying load on a target of unknown contents.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use client_nvme::initiator::{Multipath, Options};

use super::target::Portal;
use crate::failure::{Failure, Outcome};
use crate::load::line::Line;
use crate::load::run::LoadError;
use crate::load::{Initiator, Load, LoadSpec, Mix};

/// How often the stop conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the target may be unreachable.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Fills the first `region` bytes, runs mixed requests on them for `time`, and reads them back.
/// Every read is checked. Returns the number of commands. `sessions` counts I/O queues for
/// NVMe/TCP.
pub(crate) async fn run(
    portal: &Portal,
    region: u64,
    sessions: u16,
    time: Duration,
    stop: &AtomicBool,
) -> Outcome<u64> {
    let mut spec = LoadSpec::new(portal.addr, &portal.target, fastrand::u64(..));
    spec.area = Some(region);
    spec.patience = OUTAGE_TIMEOUT;
    spec.foreign = true;
    let initiators = match portal.nvme_options() {
        Some(options) => {
            let paths = Multipath::new(
                &portal.nvme_paths(),
                &Options {
                    io_queues: sessions,
                    ..options
                },
            );
            vec![Initiator::Nvme(paths, portal.addr)]
        }
        None => {
            // SCSI promises neither that unmapped blocks read as zeroes, nor WRITE SAME without
            // data.
            spec.mix = Mix {
                discard: 0,
                zeroes: 0,
                ..spec.mix
            };
            let options = super::network::options(portal, 0);
            let line = |number| {
                Line::new(
                    vec![portal.addr],
                    &portal.target,
                    &options.initiator,
                    number as u8,
                    None,
                )
            };
            (0..sessions)
                .map(|number| {
                    Initiator::Iscsi(Box::new(line(number).with_chap(options.chap.clone())))
                })
                .collect()
        }
    };
    let failed = |error: LoadError| Failure::new(format!("{}: {error}", portal.url));
    let mut load = Load::idle_on(spec, initiators).await.map_err(failed)?;
    load.write(0..region).await.map_err(failed)?;
    load.spawn_workers();
    let end = Instant::now() + time;
    while Instant::now() < end && !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(POLL_INTERVAL).await;
        load.check().map_err(failed)?;
    }
    load.stop().await.map_err(failed)?;
    load.read_back(None).await.map_err(failed)?;
    let measured = load.take();
    load.log_out().await;
    match measured.reconnects {
        0 => Ok(measured.commands),
        // A change of owner ends the controllers at both portals.
        times if portal.partner.is_some() => {
            crate::render::aside(format!("note: {times} connections were lost and reopened"));
            Ok(measured.commands)
        }
        times => Err(Failure::new(format!(
            "{}: the data is right, but {times} connections were lost",
            portal.url
        ))
        .next("look at the target's log")),
    }
}
