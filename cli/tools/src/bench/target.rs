//! The URLs of targets, and the result of one round.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::Serialize;

use super::entry::Entry;
use super::figures::{Counts, Figures, Point, Recorder};
use super::pids::Reading;
use crate::failure::{Failure, Outcome};

/// A LUN or a namespace behind a portal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portal {
    /// The URL as given.
    pub url: String,
    /// The resolved address.
    pub addr: SocketAddr,
    /// The iSCSI TargetName, or the subsystem's NQN.
    pub target: String,
    /// The logical unit number, or the namespace ID.
    pub lun: u8,
    /// The access entry to log in with.
    pub entry: Option<Entry>,
    /// Set for an NVMe/TCP target.
    #[doc(hidden)]
    pub nvme: Option<client_nvme::initiator::Options>,
    /// The NVMe/TCP portal of the volume's partner, which may become its owner.
    #[doc(hidden)]
    pub partner: Option<SocketAddr>,
}

impl Portal {
    /// Parses `iscsi://HOST:PORT/IQN/LUN` or `nvme://HOST:PORT/NQN/NSID?OPTION&OPTION`.
    ///
    /// # Errors
    /// If the URL is malformed or the host does not resolve.
    pub fn parse(url: &str) -> Outcome<Self> {
        let bad = |what: &str| {
            Failure::usage(format!("--url {url}: {what}")).next(
                "write iscsi://HOST:PORT/IQN/LUN or nvme://HOST:PORT/NQN/NSID, as `cluster show-volume` prints it",
            )
        };
        let (rest, nvme_query, default_port, unit) = match url.split_once("://") {
            Some(("iscsi", rest)) => (rest, None, 3260, "LUN"),
            Some(("nvme", rest)) => {
                let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
                (rest, Some(query), 4420, "namespace ID")
            }
            _ => return Err(bad("it does not begin with iscsi:// or nvme://")),
        };
        let mut parts = rest.split('/');
        let (Some(host), Some(target), Some(lun), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(bad(&format!("it needs a host, a target and a {unit}")));
        };
        if host.contains('@') {
            return Err(Failure::usage(
                "--url: CHAP credentials are not supported, because `ps` would show them",
            )
            .next("for a volume of this cluster, give its name instead of a URL"));
        }
        let lun = lun
            .parse()
            .map_err(|_| bad(&format!("its {unit} is not a number from 0 to 255")))?;
        let with_port = match host.rsplit_once(':') {
            Some((_, port)) if port.parse::<u16>().is_ok() => host.to_owned(),
            _ => format!("{host}:{default_port}"),
        };
        let addr = with_port
            .to_socket_addrs()
            .ok()
            .and_then(|mut all| all.next());
        let addr = addr.ok_or_else(|| bad(&format!("{host} has no address")))?;
        if target.is_empty() {
            return Err(bad("it names no target"));
        }
        let nvme = nvme_query
            .map(|query| super::nvme::options(target, lun, query))
            .transpose()?;
        Ok(Self {
            url: url.to_owned(),
            addr,
            target: target.to_owned(),
            lun,
            entry: None,
            nvme,
            partner: None,
        })
    }
}

/// A round: one shape on one target, once.
#[derive(Clone, Debug, Serialize)]
pub struct Round {
    /// The round's length.
    pub seconds: f64,
    /// Throughput, latency and CPU time.
    #[serde(flatten)]
    pub figures: Figures,
    /// Request and error counters.
    #[serde(flatten)]
    pub counts: Counts,
    /// One point for each interval.
    pub series: Vec<Point>,
}

impl Round {
    /// Finishes a recording for which the load generator used `load_seconds` of CPU time.
    pub fn new(recorder: Recorder, ended: Instant, load_seconds: f64) -> Self {
        let (mut figures, counts, series, seconds) = recorder.finish(ended);
        figures.load_us_per_io = load_seconds * 1e6 / counts.requests.max(1) as f64;
        Self {
            seconds,
            figures,
            counts,
            series,
        }
    }

    /// Adds the target's CPU time and memory.
    pub fn processes(&mut self, before: &Reading, after: &Reading) {
        let cpu = after.since(before).as_secs_f64();
        self.figures.target_us_per_io = Some(cpu * 1e6 / self.counts.requests.max(1) as f64);
        self.figures.target_s_per_gib =
            Some(cpu / (self.counts.bytes.max(1) as f64 / (1u64 << 30) as f64));
        self.figures.target_resident_bytes = Some(after.resident_bytes as f64);
    }

    /// Whether every request succeeded.
    pub fn is_clean(&self) -> bool {
        self.counts.errors == 0 && self.counts.unanswered == 0
    }
}

/// Locks `mutex`, ignoring poison: the panic is reported when its thread is joined.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_a_portal_a_target_and_a_lun() {
        let portal = Portal::parse("iscsi://127.0.0.1:3261/iqn.2026-11.io.md99:tank/1").unwrap();
        assert_eq!((portal.addr.port(), portal.lun), (3261, 1));
        assert_eq!(portal.target, "iqn.2026-11.io.md99:tank");
        assert_eq!(
            Portal::parse("iscsi://127.0.0.1/iqn.x:y/0")
                .unwrap()
                .addr
                .port(),
            3260
        );
        let portal =
            Portal::parse("nvme://127.0.0.1/nqn.x:y/2?data-digest&hostnqn=nqn.x:host").unwrap();
        let nvme = portal.nvme.unwrap();
        assert_eq!(
            (
                portal.addr.port(),
                nvme.nsid,
                nvme.header_digest,
                nvme.data_digest
            ),
            (4420, 2, false, true)
        );
        assert_eq!(
            (nvme.subsystem.as_str(), nvme.host_nqn.as_str()),
            ("nqn.x:y", "nqn.x:host")
        );
        for (url, why) in [
            ("127.0.0.1/iqn.x:y/0", "begin with iscsi://"),
            ("iscsi://127.0.0.1/iqn.x:y", "a host, a target and a LUN"),
            (
                "iscsi://127.0.0.1/iqn.x:y/0/1",
                "a host, a target and a LUN",
            ),
            ("iscsi://127.0.0.1/iqn.x:y/256", "LUN"),
            ("iscsi://127.0.0.1//0", "no target"),
            ("iscsi://a%b@127.0.0.1/iqn.x:y/0", "CHAP"),
            ("nvme://127.0.0.1/nqn.x:y", "a namespace ID"),
            ("nvme://127.0.0.1/nqn.x:y/1?digest", "invalid option digest"),
        ] {
            let failure = Portal::parse(url).unwrap_err();
            assert!(
                failure.to_string().contains(why) && failure.status() == 2,
                "{url}: {failure}"
            );
        }
    }
}
