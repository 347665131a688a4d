//! Text requests in the full-feature phase (RFC 7143 §11.10, §11.11).

use bytes::Bytes;

use super::transfer::TransferTags;
use crate::iscsi::PORTAL_GROUP_TAG;
use crate::iscsi::login::Parameters;
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::{NO_TAG, request};
use crate::iscsi::text::{self, Incoming, Outgoing};

/// One exchange, which may span several PDUs in each direction.
struct Exchange {
    ttt: u32,
    incoming: Incoming,
    outgoing: Outgoing,
}

pub(super) struct TextResponder {
    /// The target's addresses, each with its portal group tag.
    pub(super) addresses: Vec<String>,
    exchange: Option<Exchange>,
}

impl TextResponder {
    pub(super) fn new(portal: String) -> Self {
        Self {
            addresses: vec![format!("{portal},{PORTAL_GROUP_TAG}")],
            exchange: None,
        }
    }

    /// The response to a Text Request and its data segment, or `None` if the request violates the
    /// protocol.
    pub(super) fn respond(
        &mut self,
        request: &request::Text,
        segment: &[u8],
        iqn: &str,
        parameters: &mut Parameters,
        tags: &mut TransferTags,
    ) -> Option<(Body, Bytes)> {
        let mut exchange = match request.ttt {
            NO_TAG => {
                self.exchange = None;
                Exchange {
                    ttt: tags.allocate(),
                    incoming: Incoming::default(),
                    outgoing: Outgoing::default(),
                }
            }
            ttt => self.exchange.take_if(|exchange| exchange.ttt == ttt)?,
        };
        if exchange.outgoing.is_empty() {
            for (key, value) in exchange
                .incoming
                .push(segment, request.more)
                .ok()?
                .unwrap_or_default()
            {
                match (key.as_str(), value.as_str()) {
                    // §6.3: a normal session may ask only about its own target.
                    ("SendTargets", name) if name.is_empty() || name.eq_ignore_ascii_case(iqn) => {
                        send_addresses(&mut exchange.outgoing, iqn, &self.addresses);
                    }
                    ("SendTargets", _) => exchange.outgoing.pair("SendTargets", "Reject"),
                    // §13.12: this key may be declared again after login.
                    ("MaxRecvDataSegmentLength", value) => match text::number(value) {
                        Some(n @ 512..=0xff_ffff) => parameters.max_send_segment = n as u32,
                        _ => exchange.outgoing.pair(&key, "Reject"),
                    },
                    (key, _) => exchange.outgoing.pair(key, "NotUnderstood"),
                }
            }
        }
        let (segment, more) = exchange
            .outgoing
            .segment(parameters.max_send_segment as usize);
        let last = !more && !request.more && request.last;
        let ttt = if last { NO_TAG } else { exchange.ttt };
        if !last {
            self.exchange = Some(exchange);
        }
        Some((
            Body::Text {
                last,
                more,
                lun: request.lun,
                itt: request.itt,
                ttt,
            },
            segment,
        ))
    }
}

/// Appends a target's record to a SendTargets response (RFC 7143 Appendix C).
pub fn send_target(text: &mut Outgoing, iqn: &str, portal: &str) {
    send_addresses(text, iqn, &[format!("{portal},{PORTAL_GROUP_TAG}")]);
}

/// Like [`send_target`], for addresses that include their portal group tags.
pub fn send_addresses(text: &mut Outgoing, iqn: &str, addresses: &[String]) {
    text.pair("TargetName", iqn);
    for address in addresses.iter() {
        text.pair("TargetAddress", address);
    }
}
