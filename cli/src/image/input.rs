//! Reads a raw image from a file, a device or a pipe, as runs of data and of zeroes. Everything here blocks.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;

use bytes::Bytes;
use client::block::SECTOR;
use rustix::io::Errno;

use super::{BLOCK, PIECE_BYTES, runs};
use crate::failure::{Failure, Outcome};

const CONVERT: &str = "convert it with `qemu-img convert -O raw`";
const UNPACK: &str = "decompress it into `cluster import-image - NAME`";
/// Files that are easily mistaken for raw images.
const SIGNATURES: [(&[u8], &str, &str); 7] = [
    (b"QFI\xfb", "qcow2", CONVERT),
    (b"KDMV", "VMDK", CONVERT),
    (b"vhdxfile", "VHDX", CONVERT),
    (b"conectix", "VHD", CONVERT),
    (b"\x1f\x8b\x08", "gzip", UNPACK),
    (b"\xfd7zXZ\0", "xz", UNPACK),
    (b"\x28\xb5\x2f\xfd", "zstd", UNPACK),
];

/// A part of an image. The last one is padded to whole sectors.
pub enum Run {
    Data(u64, Bytes),
    Zeroes(Range<u64>),
}

pub struct Input {
    /// For messages.
    pub name: String,
    /// `None` for a pipe.
    pub len: Option<u64>,
    file: File,
    /// The first piece, which has been read already.
    head: Vec<u8>,
}

impl Input {
    /// Opens `path`, or standard input for `-`. Unless `is_raw`, refuses the formats that it recognises.
    pub fn open(path: &Path, is_raw: bool) -> Outcome<Self> {
        let (name, file) = match path == Path::new("-") {
            true => ("standard input".into(), io::stdin().as_fd().try_clone_to_owned().map(File::from)),
            false => (path.display().to_string(), File::open(path)),
        };
        let failed = |error: io::Error| Failure::new(format!("{name}: cannot read: {error}"));
        let mut file = file.map_err(failed)?;
        if file.is_terminal() {
            return Err(
                Failure::usage("an image is not read from a terminal").next("name a file, or redirect the input")
            );
        }
        let (len, head) = (length(&mut file).map_err(failed)?, piece(&file).map_err(failed)?);
        if head.is_empty() {
            return Err(Failure::new(format!("{name} is empty")));
        }
        if let Some((_, format, next)) = SIGNATURES.iter().find(|(magic, ..)| !is_raw && head.starts_with(magic)) {
            return Err(Failure::new(format!("{name} is in {format} format, not a raw image"))
                .next(format!("{next}, or copy its bytes as they are with --raw")));
        }
        Ok(Self { name, len, file, head })
    }

    /// Copies a pipe to a sparse file without a name, so that its length is known.
    pub fn spool(self) -> Outcome<Self> {
        let name = self.name.clone();
        let copy = || {
            let mut file = tempfile::tempfile_in(std::env::var_os("TMPDIR").unwrap_or("/var/tmp".into()))?;
            let len = self.read(|run| match run {
                Run::Data(offset, bytes) => file.write_all_at(&bytes, offset),
                Run::Zeroes(_) => Ok(()),
            })?;
            file.set_len(len)?;
            Ok((length(&mut file)?, piece(&file)?, file))
        };
        let (len, head, file) = copy().map_err(|error: io::Error| {
            Failure::new(format!("{name}: cannot copy to a temporary file: {error}")).next("give the volume's --size")
        })?;
        Ok(Self { name, len, file, head })
    }

    /// Passes on each run in ascending order, and returns the end of the last.
    pub fn read(mut self, mut found: impl FnMut(Run) -> io::Result<()>) -> io::Result<u64> {
        let (mut at, mut passed, mut bytes) = (0, 0, std::mem::take(&mut self.head));
        while !bytes.is_empty() {
            let is_last = bytes.len() < PIECE_BYTES;
            bytes.resize(bytes.len().next_multiple_of(SECTOR as usize), 0);
            let padded = Bytes::from(bytes);
            for (run, _) in runs(&padded).filter(|(_, is_zero)| !is_zero) {
                let start = at + run.start as u64;
                if passed < start {
                    found(Run::Zeroes(passed..start))?;
                }
                passed = at + run.end as u64;
                found(Run::Data(start, padded.slice(run)))?;
            }
            at += padded.len() as u64;
            if is_last {
                break;
            }
            at = self.skip_hole(at)?;
            bytes = piece(&self.file)?;
        }
        if self.len.is_some_and(|len| at < len) {
            return Err(io::Error::other("it has shrunk"));
        }
        if passed < at {
            found(Run::Zeroes(passed..at))?;
        }
        Ok(at)
    }

    /// Moves to the block with the next data, or to the last block.
    fn skip_hole(&mut self, at: u64) -> io::Result<u64> {
        let Some(len) = self.len else { return Ok(at) };
        let data = match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(at)) {
            Err(Errno::NXIO) => len,
            found => found.unwrap_or(at),
        };
        self.file.seek(SeekFrom::Start((data / BLOCK as u64 * BLOCK as u64).max(at)))
    }
}

/// The length of a file or block device that is read from its start.
fn length(file: &mut File) -> io::Result<Option<u64>> {
    let kind = file.metadata()?.file_type();
    if !kind.is_file() && !kind.is_block_device() || file.stream_position()? > 0 {
        return Ok(None);
    }
    let len = file.seek(SeekFrom::End(0))?;
    file.rewind().map(|()| Some(len))
}

/// The next piece, which is short only at the end.
fn piece(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(PIECE_BYTES);
    file.take(PIECE_BYTES as u64).read_to_end(&mut bytes).map(|_| bytes)
}
