use super::*;
use proptest::prelude::*;

fn bytes_of(sender: &mut Sender) -> Vec<u8> {
    let mut slices = [IoSlice::new(&[]); 64];
    let n = sender.slices(&mut slices);
    let all: Vec<u8> = slices[..n].iter().flat_map(|s| s.to_vec()).collect();
    let len = all.len();
    sender.advance(len);
    assert!(sender.is_empty());
    all
}

#[test]
fn digests_and_padding_have_their_golden_bytes() {
    let mut sender = Sender::new(Digests {
        header: true,
        data: true,
    });
    let mut bhs = Bhs::new(0x05);
    bhs.0[1] = 0x80;
    sender.push(bhs, [Bytes::from_static(b"hello")]);
    let wire = bytes_of(&mut sender);
    assert_eq!(wire.len(), 48 + 4 + 8 + 4);
    assert_eq!(&wire[..8], &[0x05, 0x80, 0, 0, 0, 0, 0, 5]);
    assert_eq!(&wire[52..60], b"hello\0\0\0");
    // RFC 3720 appendix B.4: 32 bytes of zeroes have the CRC32C aa 36 91 8a, in this order on the
    // wire.
    assert_eq!(
        crc32c::crc32c(&[0; 32]).to_le_bytes(),
        [0xaa, 0x36, 0x91, 0x8a]
    );
    assert_eq!(wire[48..52], crc32c::crc32c(&wire[..48]).to_le_bytes());
    assert_eq!(wire[60..], crc32c::crc32c(b"hello\0\0\0").to_le_bytes());
}

#[test]
fn header_digest_error_is_fatal_and_data_digest_error_is_reported() {
    let digests = Digests {
        header: true,
        data: true,
    };
    let mut sender = Sender::new(digests);
    sender.push(Bhs::new(0), [Bytes::from_static(b"ping")]);
    let wire = bytes_of(&mut sender);
    for (at, expected) in [
        (3, Err(WireError::HeaderDigest)),
        (53, Ok(false)),
        (usize::MAX, Ok(true)),
    ] {
        let mut broken = wire.clone();
        if let Some(byte) = broken.get_mut(at) {
            *byte ^= 1;
        }
        let mut receiver = Receiver::new(BytesMut::from(&broken[..]), digests, 8192);
        let got = receiver
            .next(|_| Vec::new())
            .map(|pdu| pdu.unwrap().digest_ok);
        assert_eq!(got, expected);
    }
}

#[test]
fn a_segment_over_the_limit_is_refused_before_memory_is_reserved() {
    let mut bhs = Bhs::new(0x01);
    bhs.set_data_len(8193);
    let mut receiver = Receiver::new(BytesMut::from(&bhs.0[..]), Digests::default(), 8192);
    let got = receiver.next(|_| panic!("placed")).unwrap_err();
    assert_eq!(
        got,
        WireError::TooLong {
            opcode: 1,
            len: 8193,
            limit: 8192
        }
    );
}

proptest! {
    #[test]
    fn pdus_round_trip_under_any_fragmentation(
        sizes in proptest::collection::vec(0usize..20000, 1..6),
        cuts in proptest::collection::vec(1usize..9000, 1..20),
        header in any::<bool>(),
        data in any::<bool>(),
    ) {
        let digests = Digests { header, data };
        let mut sender = Sender::new(digests);
        let mut payloads = Vec::new();
        for (i, &size) in sizes.iter().enumerate() {
            let payload: Vec<u8> = (0..size).map(|b| (b * 7 + i) as u8).collect();
            let (a, b) = payload.split_at(size / 3);
            sender.push(Bhs::new(i as u8), [Bytes::copy_from_slice(a), Bytes::copy_from_slice(b)]);
            payloads.push(payload);
        }
        let wire = bytes_of(&mut sender);
        let mut receiver = Receiver::new(BytesMut::new(), digests, 1 << 20);
        let mut at = 0;
        let mut cut = 0;
        let mut got = Vec::new();
        while at < wire.len() {
            let mut space = receiver.space();
            let n = space.remaining_mut().min(cuts[cut % cuts.len()]).min(wire.len() - at);
            space.put_slice(&wire[at..at + n]);
            at += n;
            cut += 1;
            while let Some(pdu) = receiver.next(|_| b"x".to_vec()).unwrap() {
                prop_assert!(pdu.digest_ok);
                got.push(pdu.segment().to_vec());
            }
        }
        prop_assert_eq!(got, payloads);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..4096), header in any::<bool>()) {
        let digests = Digests { header, data: true };
        let mut receiver = Receiver::new(BytesMut::from(&bytes[..]), digests, 1024);
        for _ in 0..100 {
            match receiver.next(|_| Vec::new()) {
                Ok(Some(pdu)) => { let _ = super::super::Request::decode(&pdu.bhs); }
                Ok(None) | Err(_) => break,
            }
        }
    }
}
