//! One interface to an iSCSI session and to an NVMe/TCP host. Both reconnect by themselves.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use client_block::block::SECTOR;
use client_iscsi::initiator::Error;
use client_nvme::initiator::{self as nvme, Controller, Multipath};
use proto_cluster::cluster::{Chap, Protocol};

use super::LoadSpec;
use super::line::{Line, LineError};

/// How long a request waits for a usable NVMe path before it counts as not sent.
const PATH_WAIT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Two queues let one host's commands overtake each other.
const IO_QUEUES: u16 = 2;
/// The sense key HARDWARE ERROR.
const HARDWARE_ERROR: u8 = 4;
const TARGET_FAILURE: u16 = 0x4400;
/// The NVMe status Write Fault.
const WRITE_FAULT: u16 = 0x280;

/// A request to a device with sectors of 512 bytes.
#[derive(Clone, Debug)]
pub enum Request {
    /// Completes only once every request of this initiator's lost connections has either happened
    /// or never will.
    Ready,
    Read {
        sector: u64,
        count: u32,
    },
    Write {
        sector: u64,
        data: Bytes,
        fua: bool,
    },
    Flush,
    /// Frees the sectors, which then read as zeroes.
    Discard {
        sector: u64,
        count: u32,
    },
    Zeroes {
        sector: u64,
        count: u32,
    },
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// An iSCSI error, or an unreachable target of either protocol.
    #[error("{0}")]
    Line(#[from] LineError),
    /// An NVMe error that no other path would avoid.
    #[error("{0}")]
    Nvme(nvme::Error),
}

impl RequestError {
    /// Whether a retry may succeed once the target is back.
    pub fn means_away(&self) -> bool {
        matches!(self, Self::Line(error) if error.means_away())
    }

    /// Whether this is how a gateway fails a flush after every cache was lost (R9).
    pub fn reports_lost_writes(&self) -> bool {
        match self {
            Self::Line(LineError::Command(Error::Status {
                key: HARDWARE_ERROR,
                code: TARGET_FAILURE,
                ..
            })) => true,
            Self::Nvme(nvme::Error::Status(status)) => status.code() == WRITE_FAULT,
            _ => false,
        }
    }
}

/// Runs each request once. After a lost connection, the caller decides whether to repeat it.
pub enum Initiator {
    Iscsi(Box<Line>),
    /// The portal is the first one, for messages.
    Nvme(Multipath, SocketAddr),
}

impl Initiator {
    /// Converts the iSCSI name of one of md99's own initiators to its name in `protocol`.
    pub fn name_in(protocol: Protocol, iqn: &str) -> String {
        match protocol {
            Protocol::Iscsi => iqn.to_owned(),
            Protocol::Nvme => iqn.replacen("iqn.", "nqn.", 1),
        }
    }

    /// An initiator for the target of `spec`, whose name selects the protocol. `name` is converted
    /// by [`Self::name_in`]. `number` distinguishes the sessions of one name.
    pub fn new(spec: &LoadSpec, name: &str, chap: Option<Chap>, number: u8) -> Self {
        let portals: Vec<SocketAddr> = [spec.portal]
            .into_iter()
            .chain(spec.other_portals.iter().copied())
            .collect();
        if Protocol::of_name(&spec.target) == Protocol::Iscsi {
            let line = Line::new(portals, &spec.target, name, number, spec.ping);
            return Self::Iscsi(Box::new(
                line.with_chap(chap).with_path_timeout(spec.path_timeout),
            ));
        }
        let defaults = nvme::Options::new(&spec.target);
        let options = nvme::Options {
            host_nqn: Self::name_in(Protocol::Nvme, name),
            chap,
            keep_alive: spec.ping.unwrap_or(defaults.keep_alive),
            connect_timeout: CONNECT_TIMEOUT,
            io_queues: IO_QUEUES,
            ..defaults
        };
        Self::Nvme(Multipath::new(&portals, &options), spec.portal)
    }

    /// The device's size in sectors.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn sectors(&self) -> Result<u64, RequestError> {
        let (blocks, block_len) = match self {
            Self::Iscsi(line) => {
                let capacity = line
                    .run(|session| async move { session.read_capacity16().await })
                    .await?;
                (capacity.blocks, capacity.block_len)
            }
            Self::Nvme(paths, portal) => {
                let namespace = path(paths, *portal).await?.namespace();
                (namespace.blocks, namespace.block_len)
            }
        };
        Ok(blocks.saturating_mul(block_len.into()) / SECTOR)
    }

    /// Runs a request once, and returns the data of a read.
    ///
    /// # Errors
    /// After [`LineError::Login`] the request was not sent. After another error it may have taken
    /// effect.
    pub async fn run(&self, request: Request) -> Result<Bytes, RequestError> {
        match self {
            Self::Iscsi(line) => Ok(line.run(|session| over_iscsi(session, request)).await?),
            Self::Nvme(paths, portal) => {
                match over_nvme(path(paths, *portal).await?, request).await {
                    Err(error) if error.is_path_error() => {
                        Err(LineError::Command(Error::ConnectionLost).into())
                    }
                    outcome => outcome.map_err(RequestError::Nvme),
                }
            }
        }
    }

    /// Returns and resets the number of reconnections.
    pub fn take_reconnects(&self) -> u64 {
        match self {
            Self::Iscsi(line) => line.take_reconnects(),
            Self::Nvme(paths, _) => paths.take_reconnects(),
        }
    }

    /// Logs out; the connections are closed either way.
    pub async fn log_out(&self) {
        match self {
            Self::Iscsi(line) => line.log_out().await,
            Self::Nvme(paths, _) => paths.shut_down().await,
        }
    }
}

async fn path(paths: &Multipath, portal: SocketAddr) -> Result<Controller, RequestError> {
    paths.path(PATH_WAIT).await.map_err(|error| match error {
        nvme::Error::Protocol(_) | nvme::Error::Terminated { .. } => RequestError::Nvme(error),
        nvme::Error::Connect { portal, cause } => LineError::Login(Error::Connect {
            portal,
            source: std::io::Error::other(cause),
        })
        .into(),
        _ => LineError::Login(Error::Connect {
            portal,
            source: std::io::Error::other(error),
        })
        .into(),
    })
}

async fn over_iscsi(
    session: client_iscsi::initiator::Session,
    request: Request,
) -> Result<Bytes, Error> {
    match request {
        Request::Read { sector, count } => return session.read(sector, count).await,
        Request::Ready => session.test_unit_ready().await?,
        Request::Write { sector, data, fua } => session.write(sector, data, fua).await?,
        Request::Flush => session.sync_cache().await?,
        Request::Discard { sector, count } => session.unmap(sector, count).await?,
        Request::Zeroes { sector, count } => session.write_zeroes(sector, count, true).await?,
    }
    Ok(Bytes::new())
}

async fn over_nvme(controller: Controller, request: Request) -> Result<Bytes, nvme::Error> {
    match request {
        Request::Read { sector, count } => return controller.read(sector, count).await,
        // A gateway drains a host's earlier controller before it serves I/O.
        Request::Ready => drop(controller.read(0, 1).await?),
        Request::Write { sector, data, fua } => controller.write(sector, data, fua).await?,
        Request::Flush => controller.flush().await?,
        Request::Discard { sector, count } => {
            controller.deallocate(sector, count).await?;
            if !controller.namespace().deallocates_to_zeroes {
                controller.write_zeroes(sector, count, true).await?;
            }
        }
        Request::Zeroes { sector, count } => controller.write_zeroes(sector, count, true).await?,
    }
    Ok(Bytes::new())
}
