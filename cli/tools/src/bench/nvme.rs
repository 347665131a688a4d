//! NVMe/TCP targets: the options in their URLs, and their errors.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use client_nvme::initiator::{Error, Multipath, Options};
use proto_cluster::cluster::{Chap, ChapSecret};
use zeroize::Zeroizing;

use super::target::Portal;
use crate::failure::{Failure, Outcome};

/// Longer than Linux's default, because the load may leave the runtime little CPU time.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// How long a change of owner may take.
const OWNER_TIMEOUT: Duration = Duration::from_secs(15);
/// The status Connect Invalid Host.
const INVALID_HOST: u16 = 0x184;

/// The options for a namespace. `query` is the part of its URL after `?`, whose names follow
/// `nvme connect`.
pub(super) fn options(subsystem: &str, nsid: u8, query: &str) -> Outcome<Options> {
    let mut options = Options::new(subsystem);
    options.nsid = nsid.into();
    options.host_nqn = "nqn.2026-11.io.md99:bench".into();
    options.keep_alive = KEEP_ALIVE;
    let mut host_key = None;
    let mut controller_key = None;
    for option in query.split('&').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            None if option == "hdr-digest" => options.header_digest = true,
            None if option == "data-digest" => options.data_digest = true,
            Some(("hostnqn", nqn)) if !nqn.is_empty() => options.host_nqn = nqn.to_owned(),
            Some(("dhchap-secret-file", path)) => host_key = Some(read_key(path.as_ref())?),
            Some(("dhchap-ctrl-secret-file", path)) => {
                controller_key = Some(read_key(path.as_ref())?)
            }
            _ => {
                // The value may be a misplaced secret.
                let name = option.split('=').next().unwrap_or_default();
                return Err(Failure::usage(format!("--url: invalid option {name}")).next(
                    "choose of hdr-digest, data-digest, hostnqn=NQN, dhchap-secret-file=FILE and \
                     dhchap-ctrl-secret-file=FILE",
                ));
            }
        }
    }
    match host_key {
        Some(key) => {
            let chap = Chap::dhchap(key, controller_key)
                .map_err(|why| Failure::usage(format!("--url: {why}")))?;
            options.chap = Some(chap);
        }
        None if controller_key.is_some() => {
            return Err(Failure::usage(
                "--url: dhchap-ctrl-secret-file needs dhchap-secret-file",
            ));
        }
        None => {}
    }
    Ok(options)
}

fn read_key(path: &Path) -> Outcome<ChapSecret> {
    let text = Zeroizing::new(
        proto_base::file::read_text(path)
            .map_err(|error| Failure::path(path, "cannot read", error))?,
    );
    ChapSecret::new(text.trim()).map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
}

impl Portal {
    /// The options of an NVMe/TCP target, with the access entry. `None` for an iSCSI target.
    pub(crate) fn nvme_options(&self) -> Option<Options> {
        let mut options = self.nvme.clone()?;
        if let Some(entry) = self.entry.clone() {
            options.host_nqn = entry.initiator;
            options.chap = Some(entry.chap);
        }
        Some(options)
    }

    pub(crate) fn nvme_paths(&self) -> Vec<SocketAddr> {
        [self.addr].into_iter().chain(self.partner).collect()
    }

    /// Runs `connect` with the portal that serves I/O. The owner may change in between, so a failure
    /// is tried once more.
    pub(crate) async fn at_nvme_owner<T, F: Future<Output = Result<T, Error>>>(
        &self,
        options: &Options,
        connect: impl Fn(SocketAddr) -> F,
    ) -> Outcome<T> {
        let mut result = connect(self.nvme_owner(options).await?).await;
        if result.is_err() && self.partner.is_some() {
            result = connect(self.nvme_owner(options).await?).await;
        }
        result.map_err(|error| self.nvme_failure(&error))
    }

    async fn nvme_owner(&self, options: &Options) -> Outcome<SocketAddr> {
        if self.partner.is_none() {
            return Ok(self.addr);
        }
        let paths = Multipath::new(&self.nvme_paths(), options);
        let usable = paths.path(OWNER_TIMEOUT).await;
        paths.shut_down().await;
        Ok(usable.map_err(|error| self.nvme_failure(&error))?.portal())
    }

    /// Converts a controller's error at this portal, adding the next step.
    pub(crate) fn nvme_failure(&self, error: &Error) -> Failure {
        let failure = Failure::new(format!("{}: {error}", self.url));
        match error {
            Error::Connect { .. } | Error::Timeout => {
                failure.next("check that something listens there: `cluster list-gateways` shows this cluster's portals")
            }
            Error::Refused(status) if status.code() == INVALID_HOST => failure
                .next("add ?hostnqn=NQN with an allowed host; for a volume of this cluster, give its name instead"),
            Error::Refused(_) => failure.next(format!(
                "check the NQN: `nvme discover -t tcp -a {} -s {}` lists what the portal offers",
                self.addr.ip(),
                self.addr.port()
            )),
            Error::KeyRequired | Error::Authentication { .. } => {
                failure.next("add dhchap-secret-file=FILE with the host's key to the URL")
            }
            Error::NoNamespace(_) => failure.next("check the namespace ID, the last number of the URL"),
            Error::Status(status) if status.is_path_related() => failure.next("use the portal of the volume's owner"),
            _ => failure,
        }
    }
}
