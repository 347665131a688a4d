//! Parses a request, and decides what the disk must do for it. All integers are big-endian.
//!
//! ```text
//! 0 magic u32   4 flags u16   6 command u16   8 cookie u64   16 offset u64   24 length u32   28 a write's data
//! ```

use std::ops::Range;

use bytes::{Buf, Bytes};
use client_block::block::{BlockRequest, SECTOR};

use crate::handshake::Agreement;
use crate::{
    ConnectionError, Errno, Export, MAX_EXTENTS, MAX_TRANSFER_BYTES, RequestError, SLOT_BYTES,
};

pub(crate) const HEADER_BYTES: usize = 28;
const MAGIC: u32 = 0x2560_9513;

const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_DISC: u16 = 2;
const CMD_FLUSH: u16 = 3;
const CMD_TRIM: u16 = 4;
const CMD_WRITE_ZEROES: u16 = 6;
const CMD_BLOCK_STATUS: u16 = 7;

const FLAG_FUA: u16 = 1;
const FLAG_NO_HOLE: u16 = 1 << 1;
const FLAG_DF: u16 = 1 << 2;
const FLAG_REQ_ONE: u16 = 1 << 3;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    flags: u16,
    command: u16,
    pub cookie: u64,
    offset: u64,
    len: u32,
}

/// A valid request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Work {
    Read {
        offset: u64,
        len: u32,
    },
    /// A request that returns no data. A discard has no FUA of its own, so a flush may have to
    /// follow it.
    Change {
        request: BlockRequest,
        then_flush: bool,
    },
    Map {
        bytes: Range<u64>,
        max_extents: usize,
    },
}

impl Header {
    pub fn parse(header: &[u8; HEADER_BYTES]) -> Result<Self, ConnectionError> {
        let mut fields = &header[..];
        if fields.get_u32() != MAGIC {
            return Err(ConnectionError::Magic("request"));
        }
        let flags = fields.get_u16();
        let command = fields.get_u16();
        let cookie = fields.get_u64();
        let offset = fields.get_u64();
        let len = fields.get_u32();
        if command == CMD_WRITE && len > MAX_TRANSFER_BYTES {
            return Err(ConnectionError::Oversized {
                what: "a write",
                bytes: len,
                limit: MAX_TRANSFER_BYTES,
            });
        }
        Ok(Self {
            flags,
            command,
            cookie,
            offset,
            len,
        })
    }

    pub fn is_disconnect(&self) -> bool {
        self.command == CMD_DISC
    }

    /// The bytes that follow the header, even if the request is invalid.
    pub fn payload_bytes(&self) -> usize {
        if self.command == CMD_WRITE {
            self.len as usize
        } else {
            0
        }
    }

    pub fn slots(&self) -> u32 {
        match self.command {
            CMD_READ | CMD_WRITE => self.len.clamp(1, MAX_TRANSFER_BYTES).div_ceil(SLOT_BYTES),
            _ => 1,
        }
    }

    pub fn check(
        &self,
        payload: Bytes,
        export: &Export,
        agreement: &Agreement,
    ) -> Result<Work, RequestError> {
        let Self {
            flags,
            command,
            offset,
            len,
            ..
        } = *self;
        let refuse = |errno, message: &str| {
            Err(RequestError {
                errno,
                message: message.into(),
            })
        };
        let own_flag = match command {
            CMD_READ if agreement.has_structured_replies => FLAG_DF,
            CMD_READ | CMD_WRITE | CMD_FLUSH | CMD_TRIM => 0,
            CMD_WRITE_ZEROES => FLAG_NO_HOLE,
            CMD_BLOCK_STATUS => FLAG_REQ_ONE,
            _ => return refuse(Errno::Invalid, "the command is not supported"),
        };
        if flags & !(own_flag | FLAG_FUA) != 0 {
            return refuse(Errno::Invalid, "a flag is not supported for this command");
        }
        if command == CMD_FLUSH {
            return Ok(Work::Change {
                request: BlockRequest::Flush,
                then_flush: false,
            });
        }
        let is_write = matches!(command, CMD_WRITE | CMD_WRITE_ZEROES);
        if export.is_read_only && (is_write || command == CMD_TRIM) {
            return refuse(Errno::NotPermitted, "the export is read-only");
        }
        let Some(end) = offset
            .checked_add(len.into())
            .filter(|end| *end <= export.size_bytes)
        else {
            let errno = if is_write {
                Errno::NoSpace
            } else {
                Errno::Invalid
            };
            return refuse(errno, "the range extends past the end of the export");
        };
        if len == 0 || !offset.is_multiple_of(SECTOR) || !end.is_multiple_of(SECTOR) {
            return refuse(
                Errno::Invalid,
                "the range must consist of one or more whole 512-byte sectors",
            );
        }
        let fua = flags & FLAG_FUA != 0;
        let has_own_flag = flags & own_flag != 0;
        let change = |request, then_flush| {
            Ok(Work::Change {
                request,
                then_flush,
            })
        };
        match command {
            CMD_READ if len > MAX_TRANSFER_BYTES => {
                refuse(Errno::Invalid, "the read exceeds the maximum block size")
            }
            CMD_READ => Ok(Work::Read { offset, len }),
            CMD_WRITE => change(
                BlockRequest::Write {
                    offset,
                    data: payload,
                    fua,
                },
                false,
            ),
            CMD_WRITE_ZEROES if has_own_flag => change(
                BlockRequest::WriteZeroes {
                    offset,
                    len: len.into(),
                    fua,
                },
                false,
            ),
            CMD_WRITE_ZEROES | CMD_TRIM => change(
                BlockRequest::Discard {
                    offset,
                    len: len.into(),
                },
                fua,
            ),
            _ if agreement.contexts.is_empty() => {
                refuse(Errno::Invalid, "no metadata context was selected")
            }
            _ => Ok(Work::Map {
                bytes: offset..end,
                max_extents: if has_own_flag { 1 } else { MAX_EXTENTS },
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 30;

    fn check(
        is_read_only: bool,
        command: u16,
        flags: u16,
        offset: u64,
        len: u32,
    ) -> Result<Work, Errno> {
        let export = Export {
            name: "db".into(),
            size_bytes: SIZE,
            is_read_only,
            dirty_bitmap: None,
        };
        let header = Header {
            flags,
            command,
            cookie: 0,
            offset,
            len,
        };
        header
            .check(Bytes::new(), &export, &Agreement::default())
            .map_err(|error| error.errno)
    }

    #[test]
    fn invalid_requests_get_the_error_that_the_protocol_names() {
        for (command, flags, offset, len, expected) in [
            (CMD_READ, 0, SIZE, 512, Errno::Invalid),
            (CMD_TRIM, 0, u64::MAX - 511, 1024, Errno::Invalid),
            (CMD_WRITE, 0, SIZE - 512, 1024, Errno::NoSpace),
            (CMD_WRITE_ZEROES, 0, SIZE, 512, Errno::NoSpace),
            (CMD_READ, 0, 1, 511, Errno::Invalid),
            (CMD_WRITE, 0, 0, 511, Errno::Invalid),
            (CMD_READ, 0, 0, 0, Errno::Invalid),
            (CMD_READ, 0, 0, MAX_TRANSFER_BYTES + 512, Errno::Invalid),
            (CMD_READ, FLAG_DF, 0, 512, Errno::Invalid),
            (CMD_TRIM, FLAG_NO_HOLE, 0, 512, Errno::Invalid),
            (CMD_BLOCK_STATUS, 0, 0, 512, Errno::Invalid),
            (5, 0, 0, 512, Errno::Invalid),
        ] {
            assert_eq!(
                check(false, command, flags, offset, len),
                Err(expected),
                "{command} {flags} {offset} {len}"
            );
        }
        for command in [CMD_WRITE, CMD_TRIM, CMD_WRITE_ZEROES] {
            assert_eq!(check(true, command, 0, 0, 512), Err(Errno::NotPermitted));
        }
    }

    #[test]
    fn fua_makes_every_change_durable() {
        let discard = || BlockRequest::Discard {
            offset: 0,
            len: 512,
        };
        for (command, flags, request, then_flush) in [
            (
                CMD_WRITE,
                FLAG_FUA,
                BlockRequest::Write {
                    offset: 0,
                    data: Bytes::new(),
                    fua: true,
                },
                false,
            ),
            (CMD_TRIM, 0, discard(), false),
            (CMD_TRIM, FLAG_FUA, discard(), true),
            (CMD_WRITE_ZEROES, FLAG_FUA, discard(), true),
            (
                CMD_WRITE_ZEROES,
                FLAG_FUA | FLAG_NO_HOLE,
                BlockRequest::WriteZeroes {
                    offset: 0,
                    len: 512,
                    fua: true,
                },
                false,
            ),
        ] {
            assert_eq!(
                check(false, command, flags, 0, 512),
                Ok(Work::Change {
                    request,
                    then_flush
                })
            );
        }
    }
}
