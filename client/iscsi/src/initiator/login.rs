//! The initiator's side of login and discovery.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use proto_base::address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::driver::{Driver, Terms};
use super::{Error, Options};
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::wire::{Digests, Pdu, Receiver, Sender};
use crate::iscsi::pdu::{CmdSn, NO_TAG, Request, Response, request};
use crate::iscsi::text::{Incoming, Outgoing, number};

/// MaxRecvDataSegmentLength until declared (RFC 7143 §13.12).
const DEFAULT_SEGMENT: usize = 8192;
/// The port of a TargetAddress that names none (RFC 7143 §13.8).
const DEFAULT_PORT: u16 = 3260;
/// The Status-Class of a redirect (RFC 7143 §11.13.5).
const REDIRECTION: u16 = 1;
const FIRST_CMD_SN: CmdSn = CmdSn(1);
/// Maximum exchanges in one step of a login.
const MAX_EXCHANGES: usize = 32;
/// How long a discovery may take.
const DISCOVERY_TIME: Duration = Duration::from_secs(15);

/// A target reported by discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// TargetName.
    pub name: String,
    /// TargetAddress values, as `address:port,group`.
    pub addresses: Vec<String>,
}

/// The SessionType key of a login (RFC 7143 §13.21).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionType {
    Normal,
    Discovery,
}

pub(super) struct Wire {
    pub(super) stream: TcpStream,
    pub(super) receiver: Receiver,
    sender: Sender,
    /// The TargetAddress to which the target has redirected the login.
    moved_to: Option<String>,
}

impl Wire {
    async fn connect(portal: SocketAddr) -> Result<Self, Error> {
        let refused = |source| Error::Connect { portal, source };
        let stream = TcpStream::connect(portal).await.map_err(refused)?;
        stream.set_nodelay(true).map_err(refused)?;
        let receiver = Receiver::new(BytesMut::new(), Digests::default(), DEFAULT_SEGMENT);
        Ok(Self {
            stream,
            receiver,
            sender: Sender::new(Digests::default()),
            moved_to: None,
        })
    }

    async fn send(&mut self, request: &Request, data: Bytes) -> Result<(), Error> {
        self.sender.push(request.encode(), [data]);
        while !self.sender.is_empty() {
            let mut slices = [std::io::IoSlice::new(&[]); 8];
            let n = self.sender.slices(&mut slices);
            match self.stream.write_vectored(&slices[..n]).await {
                Ok(written) if written > 0 => self.sender.advance(written),
                _ => return Err(Error::ConnectionLost),
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<(Response, Pdu), Error> {
        loop {
            let pdu = self
                .receiver
                .next(|_| Vec::new())
                .map_err(|_| Error::Protocol("bad framing"))?;
            if let Some(pdu) = pdu {
                let response =
                    Response::decode(&pdu.bhs).map_err(|_| Error::Protocol("unknown opcode"))?;
                return Ok((response, pdu));
            }
            let mut space = self.receiver.space();
            match self.stream.read_buf(&mut space).await {
                Ok(n) if n > 0 => {}
                _ => return Err(Error::ConnectionLost),
            }
        }
    }
}

/// A login in progress.
pub(super) struct Exchange<'a> {
    wire: &'a mut Wire,
    isid: [u8; 6],
    exp_stat_sn: u32,
    max_cmd_sn: CmdSn,
}

impl Exchange<'_> {
    /// Sends all of `text` in `stage`, and returns the target's pairs. With `next`, it continues
    /// until the target has moved on to that stage.
    pub(super) async fn send(
        &mut self,
        stage: u8,
        next: Option<u8>,
        text: &mut Outgoing,
    ) -> Result<Vec<(String, String)>, Error> {
        let mut incoming = Incoming::default();
        let mut pairs = Vec::new();
        for _ in 0..MAX_EXCHANGES {
            let (segment, more) = text.segment(DEFAULT_SEGMENT);
            let request = request::Login {
                transit: !more && next.is_some(),
                more,
                stage,
                next_stage: if more { 0 } else { next.unwrap_or(0) },
                version_max: 0,
                version_min: 0,
                isid: self.isid,
                tsih: 0,
                itt: 0,
                cid: 0,
                cmd_sn: FIRST_CMD_SN,
                exp_stat_sn: self.exp_stat_sn,
            };
            self.wire.send(&Request::Login(request), segment).await?;
            let (response, pdu) = self.wire.next().await?;
            let Body::Login(login) = response.body else {
                return Err(Error::Protocol("no login response"));
            };
            if login.status >> 8 == REDIRECTION {
                let mut pairs = incoming
                    .push(pdu.segment(), false)
                    .into_iter()
                    .flatten()
                    .flatten();
                self.wire.moved_to =
                    pairs.find_map(|(key, value)| (key == "TargetAddress").then_some(value));
            }
            if login.status != 0 {
                return Err(Error::Login {
                    status: login.status,
                });
            }
            self.exp_stat_sn = response.stat_sn.wrapping_add(1);
            self.max_cmd_sn = response.max_cmd_sn;
            let received = incoming
                .push(pdu.segment(), login.more)
                .map_err(|_| Error::Protocol("bad login text"))?;
            pairs.extend(received.unwrap_or_default());
            if !more && !login.more && next == login.transit.then_some(login.next_stage) {
                return Ok(pairs);
            }
        }
        Err(Error::Protocol("too many login exchanges"))
    }
}

/// Connects and logs in, following redirects as far as `options` allows.
pub(super) async fn open(
    mut portal: SocketAddr,
    options: &Options,
    session_type: SessionType,
) -> Result<(Wire, Terms), Error> {
    let mut redirects_left = options.max_redirects;
    loop {
        let mut wire = Wire::connect(portal).await?;
        let negotiated = negotiate(&mut wire, options, session_type).await;
        let moved_to = match wire.moved_to.take() {
            Some(moved_to) if redirects_left > 0 => moved_to,
            _ => return Ok((wire, negotiated?)),
        };
        redirects_left -= 1;
        portal = resolve(&moved_to).await.ok_or(Error::Protocol(
            "a redirect to an address that does not resolve",
        ))?;
    }
}

/// The portal of a TargetAddress, which has the form `HOST[:PORT][,TAG]`.
async fn resolve(target_address: &str) -> Option<SocketAddr> {
    let portal = address::with_port(target_address.split(',').next()?, DEFAULT_PORT)?;
    tokio::net::lookup_host(portal).await.ok()?.next()
}

async fn negotiate(
    wire: &mut Wire,
    options: &Options,
    session_type: SessionType,
) -> Result<Terms, Error> {
    let discovery = session_type == SessionType::Discovery;
    let mut text = Outgoing::default();
    text.pair("InitiatorName", &options.initiator);
    text.pair(
        "SessionType",
        if discovery { "Discovery" } else { "Normal" },
    );
    if !discovery {
        text.pair("TargetName", &options.target);
    }
    let mut login = Exchange {
        wire,
        isid: options.isid,
        exp_stat_sn: 0,
        max_cmd_sn: FIRST_CMD_SN,
    };
    if let Some(chap) = &options.chap {
        super::chap::authenticate(&mut login, std::mem::take(&mut text), chap).await?;
    }
    let digest = |on: bool| if on { "CRC32C,None" } else { "None" };
    let yes = |on: bool| if on { "Yes" } else { "No" };
    text.pair("HeaderDigest", digest(options.header_digest));
    text.pair("DataDigest", digest(options.data_digest));
    text.pair(
        "MaxRecvDataSegmentLength",
        &options.max_recv_segment.to_string(),
    );
    text.pair("ErrorRecoveryLevel", "0");
    text.pair("DefaultTime2Wait", "0");
    text.pair("DefaultTime2Retain", "0");
    if !discovery {
        text.pair("MaxConnections", "1");
        text.pair("InitialR2T", yes(options.initial_r2t));
        text.pair("ImmediateData", yes(options.immediate_data));
        text.pair("MaxBurstLength", &options.max_burst.to_string());
        text.pair("FirstBurstLength", &options.first_burst.to_string());
        text.pair(
            "MaxOutstandingR2T",
            &options.max_outstanding_r2t.to_string(),
        );
        text.pair("DataPDUInOrder", "Yes");
        text.pair("DataSequenceInOrder", "Yes");
    }

    let pairs = login.send(1, Some(3), &mut text).await?;
    let mut terms = Terms {
        digests: Digests::default(),
        max_send_segment: DEFAULT_SEGMENT,
        first_burst: options.first_burst,
        initial_r2t: true,
        immediate_data: true,
        cmd_sn: FIRST_CMD_SN,
        max_cmd_sn: login.max_cmd_sn,
        exp_stat_sn: login.exp_stat_sn,
    };
    for (key, value) in pairs {
        match (key.as_str(), number(&value)) {
            ("HeaderDigest", _) => terms.digests.header = value == "CRC32C",
            ("DataDigest", _) => terms.digests.data = value == "CRC32C",
            ("InitialR2T", _) => terms.initial_r2t = value == "Yes",
            ("ImmediateData", _) => terms.immediate_data = value == "Yes",
            ("MaxRecvDataSegmentLength", Some(n @ 512..=0xff_ffff)) => {
                terms.max_send_segment = n as usize
            }
            ("FirstBurstLength", Some(n @ 512..=0xff_ffff)) => terms.first_burst = n as u32,
            _ => {}
        }
    }
    wire.sender.set(terms.digests);
    wire.receiver
        .set(terms.digests, options.max_recv_segment as usize);
    Ok(terms)
}

pub(super) async fn connect(portal: SocketAddr, options: &Options) -> Result<Driver, Error> {
    let (wire, terms) = open(portal, options, SessionType::Normal).await?;
    Ok(Driver::new(wire.stream, wire.receiver, wire.sender, terms))
}

/// Lists a portal's targets (RFC 7143 §4.3, SendTargets=All).
///
/// # Errors
/// As for [`Session::connect`](super::Session::connect).
pub async fn discover(portal: SocketAddr) -> Result<Vec<Found>, Error> {
    discover_as(portal, &Options::new("")).await
}

/// Lists the targets that a portal shows to the initiator named in `options`.
///
/// # Errors
/// As for [`Session::connect`](super::Session::connect).
pub async fn discover_as(portal: SocketAddr, options: &Options) -> Result<Vec<Found>, Error> {
    tokio::time::timeout(DISCOVERY_TIME, ask(portal, options))
        .await
        .map_err(|_| Error::LoginTimeout)?
}

async fn ask(portal: SocketAddr, options: &Options) -> Result<Vec<Found>, Error> {
    let (mut wire, terms) = open(portal, options, SessionType::Discovery).await?;
    let mut request = request::Text {
        immediate: false,
        last: true,
        more: false,
        lun: 0,
        itt: 1,
        ttt: NO_TAG,
        cmd_sn: terms.cmd_sn,
        exp_stat_sn: terms.exp_stat_sn,
    };
    let mut text = Bytes::from_static(b"SendTargets=All\0");
    let mut incoming = Incoming::default();
    let pairs = loop {
        wire.send(&Request::Text(request), std::mem::take(&mut text))
            .await?;
        let (response, pdu) = wire.next().await?;
        let Body::Text {
            last, more, ttt, ..
        } = response.body
        else {
            return Err(Error::Protocol("no text response"));
        };
        request.exp_stat_sn = response.stat_sn.wrapping_add(1);
        request.cmd_sn = request.cmd_sn.plus(1);
        request.ttt = ttt;
        // Only the F bit ends the text. It may continue without the C bit, for example after an
        // empty segment.
        let more = more || !last;
        if let Some(pairs) = incoming
            .push(pdu.segment(), more)
            .map_err(|_| Error::Protocol("bad text"))?
        {
            break pairs;
        }
    };
    let logout = request::Logout {
        immediate: false,
        reason: 0,
        itt: 2,
        cid: 0,
        cmd_sn: request.cmd_sn,
        exp_stat_sn: request.exp_stat_sn,
    };
    wire.send(&Request::Logout(logout), Bytes::new()).await?;
    let _ = wire.next().await;
    let mut found: Vec<Found> = Vec::new();
    for (key, value) in pairs {
        match (key.as_str(), found.last_mut()) {
            ("TargetName", _) => found.push(Found {
                name: value,
                addresses: vec![],
            }),
            ("TargetAddress", Some(target)) => target.addresses.push(value),
            _ => {}
        }
    }
    Ok(found)
}
