//! Fuzzes the TLS records of a data connection, in memory. The peer has the keys, and encrypts with
//! rustls. A model predicts the plaintext, the connection's end, and the records of the reply.
//!
//! An input starts with two bytes: the size of a read, and the room for decryption without a copy.
//! Each record then has a byte for its form, and an [item](Source::item) with its content, its
//! content type and its padding.

use bytes::Bytes;
use proto::frame::{Encoded, Outgoing};
use proto::runtime::wire::ReceiveError;
use proto_frame::tls::records::{self, Opener, Plaintext, Schedule, Sealer};
use tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384;
use tokio_rustls::rustls::crypto::cipher::OutboundPlainMessage;
use tokio_rustls::rustls::{ConnectionTrafficSecrets, Error, ProtocolVersion};

use super::source::{Seen, Source};

pub const MEMORY: usize = 2 << 20;
pub const WORDS: &[&[u8]] = &[UPDATE, REQUEST, CLOSE];

/// No record is added to a longer stream.
const MAX_STREAM_BYTES: usize = 64 << 10;
const MAX_CONTENT_BYTES: usize = 16 << 10;
const MAX_CONSECUTIVE_UPDATES: usize = 32;
const IV: [u8; 12] = [2; 12];

// The forms of a record. With any other value, the item is encrypted as it is.
/// Filler precedes the item, so that an item of two bytes makes the longest valid record.
const LONG: u8 = 253;
/// One byte changes after encryption.
const DAMAGED: u8 = 254;
/// The item is sent without encryption or a header.
const RAW: u8 = 255;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const UPDATE: &[u8] = &[24, 0, 0, 1, 0, HANDSHAKE];
const REQUEST: &[u8] = &[24, 0, 0, 1, 1, HANDSHAKE];
const CLOSE: &[u8] = &[1, 0, ALERT];

/// The keys of one direction.
#[derive(Default)]
struct Keys {
    generation: u8,
    sequence: u64,
}

impl Keys {
    fn secrets(&self) -> (u64, ConnectionTrafficSecrets) {
        let key = [self.generation; 32].into();
        let iv = IV.into();
        (
            self.sequence,
            ConnectionTrafficSecrets::Aes256Gcm { key, iv },
        )
    }

    fn update(&mut self) {
        self.generation = self.generation.wrapping_add(1);
        self.sequence = 0;
    }

    /// rustls appends the content type and never pads, so the last byte is passed as the type.
    fn encrypt(&mut self, plain: &[u8]) -> Vec<u8> {
        let (last, start) = plain.split_last().unwrap_or((&0, &[]));
        let message = OutboundPlainMessage {
            typ: (*last).into(),
            version: ProtocolVersion::TLSv1_2,
            payload: start.into(),
        };
        let suite = TLS13_AES_256_GCM_SHA384.tls13().expect("it is for TLS 1.3");
        let mut cipher = suite
            .aead_alg
            .encrypter([self.generation; 32].into(), IV.into());
        let record = cipher.encrypt(message, self.sequence);
        self.sequence += 1;
        record.expect("the key is valid").encode()
    }
}

#[derive(Default)]
struct KeySchedule {
    sending: Keys,
    receiving: Keys,
}

impl Schedule for KeySchedule {
    fn next_to_send(&mut self) -> Result<(u64, ConnectionTrafficSecrets), Error> {
        self.sending.update();
        Ok(self.sending.secrets())
    }

    fn next_to_receive(&mut self) -> Result<(u64, ConnectionTrafficSecrets), Error> {
        self.receiving.update();
        Ok(self.receiving.secrets())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    Open,
    Closed,
    Refused,
    /// The last record is refused, or is incomplete by its header.
    Forged,
}

/// What the peer has sent, and what RFC 8446 makes of it.
#[derive(Default)]
struct Peer {
    keys: Keys,
    stream: Vec<u8>,
    data: Vec<u8>,
    /// An incomplete handshake message.
    message: Vec<u8>,
    consecutive_updates: usize,
    wants_update: bool,
}

impl Peer {
    fn send(&mut self, form: u8, item: &[u8]) -> State {
        match form {
            RAW => {
                self.stream.extend(item);
                State::Forged
            }
            DAMAGED => {
                let mut record = self.keys.encrypt(item);
                let at = usize::from(Source::new(item).u8()) % record.len();
                record[at] ^= 1;
                self.stream.extend(record);
                State::Forged
            }
            LONG => {
                let item = Source::new(item).bytes(MAX_CONTENT_BYTES);
                self.send_sealed(&[&[7; MAX_CONTENT_BYTES - 1][..], item].concat())
            }
            _ => self.send_sealed(item),
        }
    }

    fn send_sealed(&mut self, mut plain: &[u8]) -> State {
        self.stream.extend(self.keys.encrypt(plain));
        if plain.len() > MAX_CONTENT_BYTES + 1 {
            return State::Refused;
        }
        while let [unpadded @ .., 0] = plain {
            plain = unpadded;
        }
        match plain {
            [content @ .., DATA] if self.message.is_empty() => {
                self.data.extend(content);
                self.consecutive_updates = 0;
                State::Open
            }
            [content @ .., HANDSHAKE] if !content.is_empty() => self.on_handshake(content),
            [_, 0, ALERT] => State::Closed,
            _ => State::Refused,
        }
    }

    fn on_handshake(&mut self, content: &[u8]) -> State {
        self.message.extend(content);
        match self.message[..] {
            [24] | [24, 0] | [24, 0, 0] | [24, 0, 0, 1] => State::Open,
            [24, 0, 0, 1, asks @ (0 | 1)] if self.consecutive_updates < MAX_CONSECUTIVE_UPDATES => {
                self.consecutive_updates += 1;
                self.wants_update |= asks == 1;
                self.message.clear();
                self.keys.update();
                State::Open
            }
            _ => State::Refused,
        }
    }
}

struct Received {
    room: Vec<u8>,
    data: Vec<u8>,
}

impl Plaintext for Received {
    fn put(&mut self, bytes: &[u8]) -> Result<(), ReceiveError> {
        self.data.extend(bytes);
        Ok(())
    }

    fn room(&mut self, bytes: usize) -> Option<&mut [u8]> {
        self.room.get_mut(..bytes)
    }

    fn advance(&mut self, bytes: usize) {
        self.data.extend(&self.room[..bytes]);
    }
}

pub fn run(input: &[u8], seen: &mut Seen) {
    let mut source = Source::new(input);
    let read_bytes = usize::from(source.u8()).pow(2) + 1;
    let mut received = Received {
        room: vec![0xee; usize::from(source.u8()).pow(2)],
        data: Vec::new(),
    };
    let mut peer = Peer::default();
    let mut expected = State::Open;
    while expected == State::Open && !source.is_empty() && peer.stream.len() < MAX_STREAM_BYTES {
        let form = source.u8();
        expected = peer.send(form, source.item());
        seen.note((
            expected,
            form == LONG,
            peer.message.len().min(6),
            peer.consecutive_updates,
        ));
    }

    let keys = Box::<KeySchedule>::default();
    let (sealer, opener) =
        records::of_secrets(keys.sending.secrets(), keys.receiving.secrets(), keys)
            .expect("the keys are valid");
    let found = match open(opener, peer.stream.chunks(read_bytes), &mut received) {
        Ok(()) => State::Open,
        Err(ReceiveError::Closed) => State::Closed,
        Err(error) => {
            seen.words(&error.to_string());
            State::Refused
        }
    };
    if expected == State::Forged {
        assert_ne!(found, State::Closed);
    } else {
        assert_eq!(found, expected);
    }
    assert!(received.data == peer.data, "the plaintext differs");
    check_echo(sealer, &peer);
}

fn open<'a>(
    mut opener: Opener,
    reads: impl Iterator<Item = &'a [u8]>,
    received: &mut Received,
) -> Result<(), ReceiveError> {
    let mut buffer = Vec::new();
    for read in reads {
        buffer.extend_from_slice(read);
        let used = opener.open(&mut buffer, received)?;
        buffer.drain(..used);
        assert!(
            buffer.len() < records::MAX_RECORD_BYTES,
            "the receiver has no room for the rest"
        );
    }
    Ok(())
}

/// Sends the peer's data back, and closes. One key update answers any number of requests.
fn check_echo(mut sealer: Sealer, peer: &Peer) {
    let mut keys = Keys::default();
    let mut expected = Vec::new();
    if peer.wants_update && !peer.data.is_empty() {
        expected.extend(keys.encrypt(UPDATE));
        keys.update();
    }
    for content in peer.data.chunks(MAX_CONTENT_BYTES) {
        expected.extend(keys.encrypt(&[content, &[DATA]].concat()));
    }
    expected.extend(keys.encrypt(CLOSE));

    let mut frames = Outgoing::default();
    frames.push(Encoded {
        head: peer.data.clone().into(),
        payload: Bytes::new(),
    });
    let mut found = Vec::new();
    sealer
        .seal(&mut frames, usize::MAX, &mut found)
        .expect("the key is valid");
    found.extend(sealer.close_notify().expect("the key is valid"));
    assert!(found == expected, "the records differ from those of rustls");
}

pub fn records(input: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut at = 2;
    while let Some(&[_, low, high]) = input.get(at..at + 3) {
        offsets.push(at);
        at += 3 + usize::from(u16::from_le_bytes([low, high]));
    }
    offsets
}

pub fn seeds() -> Vec<Vec<u8>> {
    let record =
        |form: u8, item: &[u8]| [&[form][..], &(item.len() as u16).to_le_bytes(), item].concat();
    let data = record(0, &[9, 0, DATA, 0, 0]);
    let start = record(0, &[24, 0, HANDSHAKE]);
    let end = record(0, &[0, 1, 1, HANDSHAKE, 0]);
    let requests = record(0, REQUEST).repeat(MAX_CONSECUTIVE_UPDATES);
    vec![
        [&[0, 0][..], &start, &end, &data, &record(0, CLOSE)].concat(),
        [&[9, 9][..], &data, &start, &data, &end].concat(),
        [&[9, 9][..], &requests, &data, &requests, &record(0, UPDATE)].concat(),
        [
            &[99, 255][..],
            &data,
            &record(LONG, &[1, DATA]),
            &record(LONG, &[1, DATA, 0]),
        ]
        .concat(),
        [&[3, 9][..], &data, &record(DAMAGED, &[5, DATA])].concat(),
        [&[3, 0][..], &data, &record(RAW, &[DATA, 3, 3, 0, 1, 0])].concat(),
    ]
}
