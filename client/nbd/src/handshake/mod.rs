//! The server's side of the fixed newstyle handshake, without I/O. All integers are big-endian.
//!
//! ```text
//! greeting   0 "NBDMAGIC"   8 "IHAVEOPT"   16 flags u16            answered by the client's flags, u32
//! option     0 "IHAVEOPT"   8 option u32   12 length u32   16 data
//! reply      0 magic u64    8 option u32   12 type u32     16 length u32   20 data
//! ```

#[cfg(test)]
mod tests;

use bytes::{Buf, BufMut};
use client_block::block::SECTOR;

use crate::{ConnectionError, Context, Export, MAX_OPTION_BYTES, MAX_TRANSFER_BYTES};

/// It offers `FIXED_NEWSTYLE` and `NO_ZEROES`.
pub(crate) const INITIAL_HANDSHAKE: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
const FIXED_NEWSTYLE: u32 = 1;
const NO_ZEROES: u32 = 2;
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const PREFERRED_BLOCK_BYTES: u32 = 4096;

const OPT_EXPORT_NAME: u32 = 1;
const OPT_ABORT: u32 = 2;
const OPT_LIST: u32 = 3;
const OPT_STARTTLS: u32 = 5;
const OPT_INFO: u32 = 6;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_LIST_META_CONTEXT: u32 = 9;
const OPT_SET_META_CONTEXT: u32 = 10;

const REP_ACK: u32 = 1;
const REP_SERVER: u32 = 2;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_ERR_UNSUP: u32 = 0x8000_0001;
const REP_ERR_POLICY: u32 = 0x8000_0002;
const REP_ERR_INVALID: u32 = 0x8000_0003;
const REP_ERR_TLS_REQD: u32 = 0x8000_0005;
const REP_ERR_UNKNOWN: u32 = 0x8000_0006;

const INFO_EXPORT: u16 = 0;
const INFO_NAME: u16 = 1;
const INFO_BLOCK_SIZE: u16 = 3;

const FLAG_HAS_FLAGS: u16 = 1;
const FLAG_READ_ONLY: u16 = 1 << 1;
const FLAG_SEND_FLUSH: u16 = 1 << 2;
const FLAG_SEND_FUA: u16 = 1 << 3;
const FLAG_SEND_TRIM: u16 = 1 << 5;
const FLAG_SEND_WRITE_ZEROES: u16 = 1 << 6;
const FLAG_SEND_DF: u16 = 1 << 7;
const FLAG_CAN_MULTI_CONN: u16 = 1 << 8;

/// What a handshake has agreed on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Agreement {
    pub has_structured_replies: bool,
    pub contexts: Vec<Context>,
}

/// What the driver does after it has sent an option's replies.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Option,
    StartTls,
    Transmit(Agreement),
    Close,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tls {
    NotOffered,
    /// Nothing is revealed or agreed yet, so no plaintext option outlasts the start of TLS.
    Required,
    Started,
}

/// An error reply, after which the handshake continues.
struct Refusal {
    reply: u32,
    message: String,
}

fn refusal(reply: u32, message: &str) -> Refusal {
    Refusal {
        reply,
        message: message.into(),
    }
}

fn malformed() -> Refusal {
    refusal(REP_ERR_INVALID, "the option is malformed")
}

/// Returns the option and the length of its data.
pub(crate) fn parse_header(header: &[u8; 16]) -> Result<(u32, usize), ConnectionError> {
    let mut fields = header
        .strip_prefix(b"IHAVEOPT")
        .ok_or(ConnectionError::Magic("option"))?;
    let option = fields.get_u32();
    let bytes = fields.get_u32();
    if bytes > MAX_OPTION_BYTES {
        return Err(ConnectionError::Oversized {
            what: "an option",
            bytes,
            limit: MAX_OPTION_BYTES,
        });
    }
    Ok((option, bytes as usize))
}

pub(crate) struct Handshake<'a> {
    export: &'a Export,
    tls: Tls,
    omits_zeroes: bool,
    agreement: Agreement,
}

impl<'a> Handshake<'a> {
    pub fn new(
        export: &'a Export,
        requires_tls: bool,
        client_flags: u32,
    ) -> Result<Self, ConnectionError> {
        if client_flags & !NO_ZEROES != FIXED_NEWSTYLE {
            return Err(ConnectionError::ClientFlags(client_flags));
        }
        let tls = if requires_tls {
            Tls::Required
        } else {
            Tls::NotOffered
        };
        Ok(Self {
            export,
            tls,
            omits_zeroes: client_flags & NO_ZEROES != 0,
            agreement: Agreement::default(),
        })
    }

    /// Appends the replies to one option to `out`.
    pub fn step(
        &mut self,
        option: u32,
        data: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Next, ConnectionError> {
        match self.negotiate(option, data, out) {
            Err(refusal) if option == OPT_EXPORT_NAME => {
                Err(ConnectionError::ExportRefused(refusal.message))
            }
            Err(refusal) => {
                reply(out, option, refusal.reply, &[refusal.message.as_bytes()]);
                Ok(Next::Option)
            }
            Ok(next) if option == OPT_EXPORT_NAME => Ok(next),
            Ok(next) => {
                reply(out, option, REP_ACK, &[]);
                Ok(next)
            }
        }
    }

    /// Appends the replies that precede the acknowledgement.
    fn negotiate(&mut self, option: u32, data: &[u8], out: &mut Vec<u8>) -> Result<Next, Refusal> {
        if self.tls == Tls::Required && !matches!(option, OPT_ABORT | OPT_STARTTLS) {
            return Err(refusal(
                REP_ERR_TLS_REQD,
                "the server requires TLS; use an nbds:// URI",
            ));
        }
        match option {
            OPT_ABORT => return Ok(Next::Close),
            OPT_STARTTLS | OPT_LIST | OPT_STRUCTURED_REPLY if !data.is_empty() => {
                return Err(malformed());
            }
            OPT_STARTTLS => return self.start_tls(),
            OPT_STRUCTURED_REPLY => self.agreement.has_structured_replies = true,
            OPT_LIST => {
                let name = self.export.name.as_bytes();
                reply(
                    out,
                    option,
                    REP_SERVER,
                    &[&(name.len() as u32).to_be_bytes(), name],
                );
            }
            OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => self.contexts(option, data, out)?,
            OPT_INFO | OPT_GO => self.describe(option, data, out)?,
            OPT_EXPORT_NAME => {
                self.check_name(data)?;
                out.put_slice(&self.size_and_flags());
                out.put_bytes(0, if self.omits_zeroes { 0 } else { 124 });
            }
            _ => return Err(refusal(REP_ERR_UNSUP, "the option is not supported")),
        }
        Ok(if matches!(option, OPT_GO | OPT_EXPORT_NAME) {
            Next::Transmit(self.agreement.clone())
        } else {
            Next::Option
        })
    }

    fn start_tls(&mut self) -> Result<Next, Refusal> {
        match self.tls {
            Tls::NotOffered => Err(refusal(
                REP_ERR_POLICY,
                "the server does not offer TLS on a Unix socket",
            )),
            Tls::Started => Err(refusal(REP_ERR_INVALID, "TLS has already started")),
            Tls::Required => {
                self.tls = Tls::Started;
                Ok(Next::StartTls)
            }
        }
    }

    fn check_name(&self, name: &[u8]) -> Result<(), Refusal> {
        if name.is_empty() || name == self.export.name.as_bytes() {
            return Ok(());
        }
        Err(refusal(
            REP_ERR_UNKNOWN,
            &format!("unknown export; the server has only {}", self.export.name),
        ))
    }

    fn size_and_flags(&self) -> Vec<u8> {
        let mut flags = FLAG_HAS_FLAGS | FLAG_CAN_MULTI_CONN;
        if self.export.is_read_only {
            flags |= FLAG_READ_ONLY;
        } else {
            flags |= FLAG_SEND_FLUSH | FLAG_SEND_FUA | FLAG_SEND_TRIM | FLAG_SEND_WRITE_ZEROES;
        }
        if self.agreement.has_structured_replies {
            flags |= FLAG_SEND_DF;
        }
        [
            &self.export.size_bytes.to_be_bytes()[..],
            &flags.to_be_bytes(),
        ]
        .concat()
    }

    /// The data is a name, a count (u16) and that many wanted items (u16).
    fn describe(&self, option: u32, mut data: &[u8], out: &mut Vec<u8>) -> Result<(), Refusal> {
        let name = take_string(&mut data)?;
        let count = data.try_get_u16().map_err(|_| malformed())?;
        if data.len() != usize::from(count) * 2 {
            return Err(malformed());
        }
        self.check_name(name)?;
        let mut info =
            |item: u16, value: &[u8]| reply(out, option, REP_INFO, &[&item.to_be_bytes(), value]);
        info(INFO_EXPORT, &self.size_and_flags());
        let sizes = [SECTOR as u32, PREFERRED_BLOCK_BYTES, MAX_TRANSFER_BYTES];
        info(INFO_BLOCK_SIZE, sizes.map(u32::to_be_bytes).as_flattened());
        if data.as_chunks().0.contains(&INFO_NAME.to_be_bytes()) {
            info(INFO_NAME, self.export.name.as_bytes());
        }
        Ok(())
    }

    /// The data is a name, a count (u32) and that many queries.
    fn contexts(&mut self, option: u32, mut data: &[u8], out: &mut Vec<u8>) -> Result<(), Refusal> {
        let is_listing = option == OPT_LIST_META_CONTEXT;
        if !is_listing {
            // Even a refused selection replaces the previous one.
            self.agreement.contexts.clear();
            if !self.agreement.has_structured_replies {
                return Err(refusal(
                    REP_ERR_INVALID,
                    "metadata contexts need structured replies",
                ));
            }
        }
        let name = take_string(&mut data)?;
        let count = data.try_get_u32().map_err(|_| malformed())?;
        let queries = (0..count)
            .map(|_| take_string(&mut data))
            .collect::<Result<Vec<_>, _>>()?;
        if !data.is_empty() {
            return Err(malformed());
        }
        self.check_name(name)?;
        let bitmap = self.export.dirty_bitmap.as_ref();
        let bitmap = bitmap.map(|name| (Context::DirtyBitmap, format!("qemu:dirty-bitmap:{name}")));
        for (context, name) in [(Context::Allocation, "base:allocation".to_owned())]
            .into_iter()
            .chain(bitmap)
        {
            let name = name.as_bytes();
            let is_named = queries.contains(&name);
            let is_prefix = |query: &&[u8]| query.ends_with(b":") && name.starts_with(query);
            if is_listing && (is_named || queries.is_empty() || queries.iter().any(is_prefix)) {
                reply(out, option, REP_META_CONTEXT, &[&[0; 4], name]);
            } else if is_named {
                reply(
                    out,
                    option,
                    REP_META_CONTEXT,
                    &[&(context as u32).to_be_bytes(), name],
                );
                self.agreement.contexts.push(context);
            }
        }
        Ok(())
    }
}

/// A length (u32) and that many bytes.
fn take_string<'a>(data: &mut &'a [u8]) -> Result<&'a [u8], Refusal> {
    let len = data.try_get_u32().map_err(|_| malformed())?;
    data.split_off(..len as usize).ok_or_else(malformed)
}

fn reply(out: &mut Vec<u8>, option: u32, kind: u32, parts: &[&[u8]]) {
    let data = parts.concat();
    out.put_u64(REPLY_MAGIC);
    out.put_u32(option);
    out.put_u32(kind);
    out.put_u32(data.len() as u32);
    out.put_slice(&data);
}
