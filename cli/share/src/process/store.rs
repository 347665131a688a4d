//! The [`Store`] of a relay that cannot open files. Each call takes an idle channel, at whose other
//! end a thread of the agent checks and executes it.
//!
//! A message is a 32-bit length and then XDR. A request begins with its kind, and a reply with its
//! status.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};

use crate::nfs::call::Name;
use crate::nfs::xdr::{Reader, Writer};
use crate::relay::ledger::{BLOCK_BYTES, BLOCKS, Store};

/// The calls that may run at a time. The relay has as many threads for them, so further calls wait.
pub const CHANNELS: usize = 16;
/// A longer message closes its channel.
const MAX_REQUEST_BYTES: usize = 2 * BLOCK_BYTES;
const MAX_REPLY_BYTES: usize = (BLOCKS + 1) * BLOCK_BYTES;

// The kinds of request.
const LOOK_UP_ENTRY: u32 = 0;
const LOOK_UP_ATTRIBUTE: u32 = 1;
const READ_LEDGER: u32 = 2;
const WRITE_LEDGER: u32 = 3;
const PROVE_WRITABLE: u32 = 4;

// The statuses. Each is followed by a string, which holds the result or the error's text.
const DONE: u32 = 0;
const ABSENT: u32 = 1;
const FAILED: u32 = 2;

fn send(mut channel: &UnixStream, message: &Writer) -> io::Result<()> {
    let mut framed = Writer::default();
    channel.write_all(&framed.words(&[message.0.len() as u32]).raw(&message.0).0)
}

fn receive(mut channel: &UnixStream, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    channel.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > max_bytes {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    channel.read_exact(&mut message)?;
    Ok(message)
}

/// Executes a channel's requests until it closes, or until one is invalid.
pub fn serve(store: &dyn Store, channel: &UnixStream) -> io::Result<()> {
    loop {
        let request = receive(channel, MAX_REQUEST_BYTES)?;
        let (status, result) = match execute(store, &request).ok_or(io::ErrorKind::InvalidData)? {
            Ok(Some(result)) => (DONE, result),
            Ok(None) => (ABSENT, Vec::new()),
            Err(error) => (FAILED, error.to_string().into_bytes()),
        };
        send(channel, Writer::default().words(&[status]).opaque(&result))?;
    }
}

/// Returns `None` if the request is invalid. A client may have taken the relay over.
fn execute(store: &dyn Store, request: &[u8]) -> Option<io::Result<Option<Vec<u8>>>> {
    let done = |()| Some(Vec::new());
    let mut reader = Reader::new(request);
    Some(match reader.word()? {
        LOOK_UP_ENTRY => store.look_up(&Name::new(reader.opaque()?, reader.opaque()?)?),
        LOOK_UP_ATTRIBUTE => store.look_up(&Name::attribute(reader.opaque()?, reader.opaque()?)?),
        READ_LEDGER => store.read_ledger().map(Some),
        WRITE_LEDGER => {
            let index = Some(reader.word()? as usize).filter(|index| *index < BLOCKS)?;
            store
                .write_ledger(index, reader.take(BLOCK_BYTES)?)
                .map(done)
        }
        PROVE_WRITABLE => store.prove_writable().map(done),
        _ => return None,
    })
}

/// It holds the idle channels.
pub struct RemoteStore(Mutex<Vec<UnixStream>>);

impl RemoteStore {
    pub fn new(channels: Vec<UnixStream>) -> Self {
        Self(Mutex::new(channels))
    }

    fn ask(&self, request: &Writer) -> io::Result<Option<Vec<u8>>> {
        let idle = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let channel = idle().pop().ok_or(io::ErrorKind::NotConnected)?;
        send(&channel, request)?;
        let reply = receive(&channel, MAX_REPLY_BYTES)?;
        idle().push(channel);
        let mut reader = Reader::new(&reply);
        match reader.word().zip(reader.opaque()) {
            Some((DONE, result)) => Ok(Some(result.to_vec())),
            Some((ABSENT, _)) => Ok(None),
            Some((_, text)) => Err(io::Error::other(String::from_utf8_lossy(text))),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

impl Store for RemoteStore {
    fn look_up(&self, name: &Name) -> io::Result<Option<Vec<u8>>> {
        let kind = if name.is_attribute {
            LOOK_UP_ATTRIBUTE
        } else {
            LOOK_UP_ENTRY
        };
        let mut request = Writer::default();
        self.ask(
            request
                .words(&[kind])
                .opaque(&name.directory)
                .opaque(&name.entry),
        )
    }

    fn read_ledger(&self) -> io::Result<Vec<u8>> {
        let blocks = self.ask(Writer::default().words(&[READ_LEDGER]))?;
        Ok(blocks.unwrap_or_default())
    }

    fn write_ledger(&self, index: usize, block: &[u8]) -> io::Result<()> {
        let mut request = Writer::default();
        request.words(&[WRITE_LEDGER, index as u32]).raw(block);
        self.ask(&request).map(drop)
    }

    fn prove_writable(&self) -> io::Result<()> {
        self.ask(Writer::default().words(&[PROVE_WRITABLE]))
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has only attributes, and a ledger that is the last block written. It commits nothing.
    #[derive(Default)]
    struct Volume(Mutex<Vec<u8>>);

    impl Store for Volume {
        fn look_up(&self, name: &Name) -> io::Result<Option<Vec<u8>>> {
            Ok(name
                .is_attribute
                .then(|| [&name.directory[..], &name.entry].concat()))
        }

        fn read_ledger(&self) -> io::Result<Vec<u8>> {
            Ok(self.0.lock().unwrap().clone())
        }

        fn write_ledger(&self, _: usize, block: &[u8]) -> io::Result<()> {
            *self.0.lock().unwrap() = block.to_vec();
            Ok(())
        }

        fn prove_writable(&self) -> io::Result<()> {
            Err(io::Error::other("the journal has stopped"))
        }
    }

    fn connect() -> RemoteStore {
        let (relay, agent) = UnixStream::pair().unwrap();
        std::thread::spawn(move || serve(&Volume::default(), &agent));
        RemoteStore::new(vec![relay])
    }

    #[test]
    fn results_and_errors_reach_the_relay() {
        let store = connect();
        let error = store.prove_writable().unwrap_err();
        assert_eq!(error.to_string(), "the journal has stopped");
        let look_up = |name: Option<Name>| store.look_up(&name.unwrap()).unwrap();
        assert_eq!(look_up(Name::new(b"dir", b"a")), None);
        assert_eq!(look_up(Name::attribute(b"dir", b"/")).unwrap(), b"dir/");
        store.write_ledger(BLOCKS - 1, &[7; BLOCK_BYTES]).unwrap();
        assert_eq!(store.read_ledger().unwrap(), [7; BLOCK_BYTES]);
    }

    #[test]
    fn agent_takes_no_path_and_writes_only_whole_blocks_of_the_ledger() {
        for entry in ["..", "../server", "/"] {
            let path = Name {
                directory: b"dir".to_vec(),
                entry: entry.into(),
                is_attribute: false,
            };
            assert!(connect().look_up(&path).is_err(), "{entry}");
        }
        for (index, bytes) in [
            (BLOCKS, BLOCK_BYTES),
            (0, BLOCK_BYTES - 1),
            (0, MAX_REQUEST_BYTES),
        ] {
            assert!(connect().write_ledger(index, &vec![0; bytes]).is_err());
        }
    }
}
