use bytes::Bytes;
use rustls::{ConnectionTrafficSecrets, PeerMisbehaved};

use super::*;
use crate::frame::Encoded;

fn secrets(generation: u8, sequence: u64) -> Secrets {
    (
        sequence,
        ConnectionTrafficSecrets::Aes256Gcm {
            key: [generation; 32].into(),
            iv: [2; 12].into(),
        },
    )
}

/// Both directions have the same keys, so that a sealer's records suit its own opener.
#[derive(Default)]
struct Generations {
    sending: u8,
    receiving: u8,
}

impl Schedule for Generations {
    fn next_to_send(&mut self) -> Result<Secrets, Error> {
        self.sending += 1;
        Ok(secrets(self.sending, 0))
    }

    fn next_to_receive(&mut self) -> Result<Secrets, Error> {
        self.receiving += 1;
        Ok(secrets(self.receiving, 0))
    }
}

fn pair(sequence: u64) -> (Sealer, Opener) {
    of_secrets(
        secrets(0, sequence),
        secrets(0, sequence),
        Box::new(Generations::default()),
    )
    .unwrap()
}

/// A connection's first record, with `padding` zeroes after its content type.
fn record(kind: u8, content: &[u8], padding: usize) -> Vec<u8> {
    let mut body = content.to_vec();
    body.push(kind);
    body.resize(body.len() + padding, 0);
    let [high, low] = ((body.len() + TAG_BYTES) as u16).to_be_bytes();
    let header = [DATA, 3, 3, high, low];
    let tag = Key::new(secrets(0, 0))
        .unwrap()
        .seal(&header, &mut body)
        .unwrap();
    [&header[..], &body[..], &tag[..]].concat()
}

/// Collects plaintext, and has room for the first `room.len()` bytes.
#[derive(Default)]
struct Collected {
    room: Vec<u8>,
    bytes: Vec<u8>,
    copied_bytes: usize,
}

impl Plaintext for Collected {
    fn put(&mut self, bytes: &[u8]) -> Result<(), ReceiveError> {
        self.bytes.extend_from_slice(bytes);
        self.copied_bytes += bytes.len();
        Ok(())
    }

    fn room(&mut self, bytes: usize) -> Option<&mut [u8]> {
        self.room.get_mut(self.bytes.len()..)?.get_mut(..bytes)
    }

    fn advance(&mut self, bytes: usize) {
        let at = self.bytes.len();
        self.bytes.extend_from_slice(&self.room[at..at + bytes]);
    }
}

/// Returns the length of the whole records, and their plaintext.
fn open(mut opener: Opener, mut records: Vec<u8>) -> Result<(usize, Vec<u8>), ReceiveError> {
    let mut plaintext = Collected::default();
    let used = opener.open(&mut records, &mut plaintext)?;
    Ok((used, plaintext.bytes))
}

#[test]
fn only_the_last_record_of_a_payload_is_copied_even_across_a_key_update() {
    let (mut sealer, mut opener) = pair(RECORDS_PER_KEY - 2);
    let data: Vec<u8> = (0..4 * MAX_PLAIN_BYTES).map(|i| (i % 251) as u8).collect();
    let mut frames = Outgoing::default();
    let mut records = Vec::new();
    frames.push(Encoded {
        head: Bytes::from(data.clone()),
        payload: Bytes::new(),
    });
    sealer.seal(&mut frames, usize::MAX, &mut records).unwrap();
    let mut plaintext = Collected {
        room: vec![0xee; data.len()],
        ..Collected::default()
    };
    opener.open(&mut records, &mut plaintext).unwrap();
    assert_eq!(plaintext.bytes, data);
    assert_eq!(plaintext.copied_bytes, MAX_PLAIN_BYTES);
}

#[test]
fn a_forged_record_adds_nothing_to_a_payload() {
    let mut forged = record(DATA, &[1; 100], 0);
    forged[HEADER_BYTES] ^= 1;
    let mut plaintext = Collected {
        room: vec![0; 1000],
        ..Collected::default()
    };
    let result = pair(0).1.open(&mut forged, &mut plaintext);
    assert!(matches!(
        result,
        Err(ReceiveError::Tls(Error::DecryptError))
    ));
    assert!(plaintext.bytes.is_empty());
}

#[test]
fn a_key_is_replaced_once_at_its_limit() {
    let (mut sealer, opener) = pair(RECORDS_PER_KEY - 1);
    let data = vec![7_u8; 3 * MAX_PLAIN_BYTES];
    let mut frames = Outgoing::default();
    let mut records = Vec::new();
    frames.push(Encoded {
        head: Bytes::from(data.clone()),
        payload: Bytes::new(),
    });
    sealer.seal(&mut frames, usize::MAX, &mut records).unwrap();
    let length = data.len() + 4 * OVERHEAD_BYTES + KEY_UPDATE.len() + 1;

    let last = records[records.len() - MAX_PLAIN_BYTES - OVERHEAD_BYTES..].to_vec();
    let (_, renewed) = of_secrets(
        secrets(1, 1),
        secrets(1, 1),
        Box::new(Generations::default()),
    )
    .unwrap();
    assert!(
        open(renewed, last).is_ok(),
        "the last record is the second under the next key"
    );
    assert_eq!(open(opener, records).unwrap(), (length, data));
}

#[test]
fn padding_is_removed_and_an_incomplete_record_waits() {
    let mut padded = record(DATA, &[1, 0], 100);
    assert_eq!(
        open(pair(0).1, padded.clone()).unwrap(),
        (padded.len(), vec![1, 0])
    );
    padded.pop();
    assert_eq!(open(pair(0).1, padded).unwrap(), (0, Vec::new()));
}

#[test]
fn alerts_and_invalid_records_end_the_connection() {
    assert!(matches!(
        open(pair(0).1, record(ALERT, &[1, 0], 0)),
        Err(ReceiveError::Closed)
    ));
    let cases = [
        ("a fatal alert", record(ALERT, &[2, 40], 0)),
        ("no content type", record(0, &[], 3)),
        ("too long", record(DATA, &[1; MAX_PLAIN_BYTES], 1)),
        (
            "an invalid key update",
            record(HANDSHAKE, &[24, 0, 0, 1, 2], 0),
        ),
        ("a replay", record(DATA, &[1], 0).repeat(2)),
    ];
    for (case, records) in cases {
        assert!(
            matches!(open(pair(0).1, records), Err(ReceiveError::Tls(_))),
            "{case}"
        );
    }
}

/// The first records under a generation's key, from their types and contents.
fn sealed(generation: u8, records: &[(u8, &[u8])]) -> Vec<u8> {
    let mut key = Key::new(secrets(generation, 0)).unwrap();
    let mut out = Vec::new();
    for &(kind, content) in records {
        push_record(&mut key, kind, content.len(), &mut out, |out| {
            out.extend(content)
        })
        .unwrap();
    }
    out
}

#[test]
fn a_key_update_may_be_split_over_records() {
    let message = [24, 0, 0, 1, 1];
    for piece_bytes in 1..=message.len() {
        let pieces: Vec<_> = message
            .chunks(piece_bytes)
            .map(|piece| (HANDSHAKE, piece))
            .collect();
        let records = [
            sealed(0, &pieces),
            sealed(1, &pieces),
            sealed(2, &[(DATA, &[7])]),
        ];
        assert_eq!(open(pair(0).1, records.concat()).unwrap().1, [7]);
    }
}

#[test]
fn only_its_own_end_may_follow_the_start_of_a_key_update() {
    let error_after_start = |kind, content: &[u8]| match open(
        pair(0).1,
        sealed(0, &[(HANDSHAKE, &[24, 0]), (kind, content)]),
    ) {
        Err(ReceiveError::Tls(error)) => error,
        other => panic!("{content:?}: {other:?}"),
    };
    assert_eq!(
        error_after_start(DATA, &[7]),
        Error::from(PeerMisbehaved::MessageInterleavedWithHandshakeMessage)
    );
    for content in [&[][..], &[0, 2], &[0, 1, 2], &[0, 1, 0, 24]] {
        assert_eq!(
            error_after_start(HANDSHAKE, content),
            Error::from(InvalidMessage::InvalidKeyUpdate)
        );
    }
}
