mod confirmation;
mod reservations;

use std::io::IoSlice;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::block::BlockOutcome;
use crate::iscsi::login::Identity;
use crate::iscsi::pdu::response::DataIn;
use crate::iscsi::pdu::wire::{Digests, Pdu, Receiver};
use crate::iscsi::pdu::{BHS_LEN, Bhs, Request, Response, request};
use crate::scsi::status;

struct Fixture {
    session: IscsiSession,
    out: Outputs,
    now: Instant,
}

fn fixture() -> Fixture {
    let parameters = Parameters {
        initial_r2t: false,
        max_burst: 8192,
        first_burst: 4096,
        max_send_segment: 4096,
        max_outstanding_r2t: 2,
        ..Parameters::default()
    };
    let identity = Identity {
        initiator: "iqn.x:i".into(),
        alias: String::new(),
        isid: [0; 6],
        target: None,
        cid: 7,
    };
    let agreed = Agreed {
        identity,
        parameters,
        cmd_sn: CmdSn(0xffff_fff0),
        stat_sn: 10,
    };
    let info = DeviceInfo {
        id: uuid::Uuid::nil(),
        name: "t".into(),
        bytes: 1 << 30,
        chunk: 65536,
        write_cache: true,
    };
    let state = DeviceState {
        power_on: 0,
        own_lost: 0,
        capacity: 0,
        gone: false,
    };
    let now = Instant::now();
    let session = IscsiSession::new(
        &agreed,
        "iqn.t",
        "127.0.0.1:1".into(),
        info,
        Nexus::new(state, Rc::default()),
        now,
    );
    let out = Outputs {
        requests: vec![],
        queries: vec![],
        asks: vec![],
        aborts: vec![],
        others: vec![],
        cleared: vec![],
        wire: Sender::new(Digests::default()),
        close: None,
    };
    let mut fixture = Fixture { session, out, now };
    // Take the unit attention of the new nexus.
    fixture.command(CmdSn(0xffff_fff0), 0xff, &[0], 0, true);
    fixture.sent();
    fixture
}

impl Fixture {
    fn receive(&mut self, request: Request, data: &[u8]) {
        let mut bhs = request.encode();
        bhs.set_data_len(data.len());
        let mut wire = Sender::new(Digests::default());
        wire.push(bhs, [Bytes::copy_from_slice(data)]);
        let mut receiver = Receiver::new(bytes_of(&mut wire), Digests::default(), 1 << 20);
        let session = &mut self.session;
        let pdu = receiver.next(|bhs| session.place(bhs)).unwrap().unwrap();
        self.session.receive(self.now, pdu, &mut self.out);
    }

    fn command(&mut self, cmd_sn: CmdSn, itt: u32, cdb: &[u8], expected_len: u32, read: bool) {
        self.command_with(cmd_sn, itt, cdb, expected_len, read, &[], true);
    }

    fn command_with(
        &mut self,
        cmd_sn: CmdSn,
        itt: u32,
        cdb: &[u8],
        expected_len: u32,
        read: bool,
        data: &[u8],
        last: bool,
    ) {
        let mut padded = [0; 16];
        padded[..cdb.len()].copy_from_slice(cdb);
        let command = request::Command {
            immediate: false,
            last,
            read: read && expected_len > 0,
            write: !read,
            attribute: 1,
            lun: 0,
            itt,
            expected_len,
            cmd_sn,
            exp_stat_sn: 0,
            cdb: padded,
        };
        self.receive(Request::Command(command), data);
    }

    fn data_out(&mut self, itt: u32, ttt: u32, data_sn: u32, offset: u32, data: &[u8], last: bool) {
        let request = request::DataOut {
            last,
            lun: 0,
            itt,
            ttt,
            exp_stat_sn: 0,
            data_sn,
            offset,
        };
        self.receive(Request::DataOut(request), data);
    }

    /// What was sent since the last call.
    fn sent(&mut self) -> Vec<Response> {
        let mut bytes = bytes_of(&mut self.out.wire);
        while !self.session.backlog.is_empty() {
            self.session.written(self.now, &mut self.out);
            bytes.extend_from_slice(&bytes_of(&mut self.out.wire));
        }
        let mut receiver = Receiver::new(bytes, Digests::default(), 1 << 20);
        let mut sent = Vec::new();
        while let Some(pdu) = receiver.next(|_| Vec::new()).unwrap() {
            sent.push(Response::decode(&pdu.bhs).unwrap());
        }
        self.session.written(self.now, &mut self.out);
        sent
    }
}

fn bytes_of(wire: &mut Sender) -> bytes::BytesMut {
    let mut all = bytes::BytesMut::new();
    while !wire.is_empty() {
        let mut slices = [IoSlice::new(&[]); 16];
        let n = wire.slices(&mut slices);
        let before = all.len();
        for slice in slices[..n].iter() {
            all.extend_from_slice(slice);
        }
        wire.advance(all.len() - before);
    }
    all
}

fn sn(n: u32) -> CmdSn {
    CmdSn(0xffff_fff1).plus(n)
}

const READ: [u8; 10] = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];

#[test]
fn commands_run_in_cmd_sn_order_and_only_inside_the_window() {
    let mut b = fixture();
    b.command(sn(1), 2, &READ, 512, true);
    assert!(
        b.out.requests.is_empty(),
        "an early command waits for its predecessor"
    );
    b.command(sn(0), 1, &READ, 512, true);
    assert_eq!(b.out.requests.len(), 2);
    b.command(sn(0), 3, &READ, 512, true);
    b.command(sn(WINDOW), 4, &READ, 512, true);
    assert_eq!(
        b.out.requests.len(),
        2,
        "commands outside the window are ignored"
    );
    let (exp, max) = b.session.window();
    assert_eq!((exp, max), (sn(2), sn(WINDOW - 1)));
    let tag = b.out.requests[0].0;
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 512].into()]),
        &mut b.out,
    );
    let sent = b.sent();
    assert_eq!(
        sent[0].max_cmd_sn,
        sn(WINDOW),
        "the answer itself opens the window"
    );
}

#[test]
fn flushes_fail_after_a_cache_loss_until_the_failure_is_acknowledged() {
    let mut b = fixture();
    let flush = |b: &mut Fixture, itt: u32, lost: u64, outcome: BlockOutcome| {
        b.command(sn(itt), itt, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0, true);
        let state = DeviceState {
            power_on: lost,
            own_lost: 0,
            capacity: 0,
            gone: false,
        };
        b.session.update(b.session.info.clone(), state);
        let tag = b.out.requests.pop().expect("the flush is submitted").0;
        b.session.complete(tag, outcome, &mut b.out);
        let sent = b.sent();
        let Body::Command { status, .. } = sent[0].body else {
            panic!("{:?}", sent[0].body)
        };
        (status == status::GOOD, sent[0].stat_sn)
    };
    let done = BlockOutcome::Done(vec![]);
    assert!(flush(&mut b, 0, 0, done.clone()).0);
    assert!(!flush(&mut b, 1, 1, done.clone()).0);
    b.command(sn(2), 2, &[0; 6], 0, true);
    assert!(
        matches!(
            b.sent()[0].body,
            Body::Command {
                status: status::CHECK_CONDITION,
                ..
            }
        ),
        "POWER ON"
    );
    // The initiator has not acknowledged the failure yet.
    let (good, stat_sn) = flush(&mut b, 3, 1, done.clone());
    assert!(!good);
    let exp_stat_sn = stat_sn.wrapping_add(1);
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: 9,
        ttt: NO_TAG,
        cmd_sn: sn(4),
        exp_stat_sn,
    };
    b.receive(Request::NopOut(nop), &[]);
    b.sent();
    assert!(flush(&mut b, 4, 1, done).0);
}

#[test]
fn outstanding_commands_close_the_window_and_max_cmd_sn_never_decreases() {
    let mut b = fixture();
    let (_, mut max) = b.session.window();
    for n in 0..WINDOW + 5 {
        b.command(sn(n), n, &READ, 512, true);
        let (_, now) = b.session.window();
        assert!(now.ahead_of(max).is_some());
        max = now;
    }
    assert_eq!(b.out.requests.len(), WINDOW as usize);
    let (exp, max) = b.session.window();
    assert_eq!(max, exp.minus(1), "closed");
}

#[test]
fn read_data_is_split_by_segment_and_burst_with_status_in_the_last_pdu() {
    let mut b = fixture();
    let mut cdb = READ;
    cdb[8] = 20; // 10240 bytes
    b.command(sn(0), 1, &cdb, 10240, true);
    let tag = b.out.requests[0].0;
    let pieces = vec![Bytes::from(vec![1; 1000]), Bytes::from(vec![2; 9240])];
    b.session
        .complete(tag, BlockOutcome::Done(pieces), &mut b.out);
    let shape: Vec<(u32, bool, bool)> = b
        .sent()
        .iter()
        .map(|r| match r.body {
            Body::DataIn(DataIn {
                offset,
                last,
                status,
                ..
            }) => (offset, last, status.is_some()),
            body => panic!("{body:?}"),
        })
        .collect();
    assert_eq!(
        shape,
        [(0, false, false), (4096, true, false), (8192, true, true)]
    );
}

#[test]
fn immediate_unsolicited_and_solicited_data_are_combined() {
    let mut b = fixture();
    let cdb = [0x2a, 0, 0, 0, 0, 0, 0, 0, 48, 0]; // 24576 bytes
    b.command_with(sn(0), 1, &cdb, 24576, false, &[1; 1024], false);
    assert!(b.sent().is_empty(), "unsolicited data is still to come");
    b.data_out(1, NO_TAG, 0, 1024, &[1; 3072], true);
    let r2ts: Vec<(u32, u32, u32)> = b
        .sent()
        .iter()
        .map(|r| match r.body {
            Body::R2t {
                ttt, offset, len, ..
            } => (ttt, offset, len),
            body => panic!("{body:?}"),
        })
        .collect();
    assert_eq!(
        r2ts.iter().map(|r| (r.1, r.2)).collect::<Vec<_>>(),
        [(4096, 8192), (12288, 8192)]
    );
    b.data_out(1, r2ts[0].0, 0, 4096, &[2; 4096], false);
    b.data_out(1, r2ts[0].0, 1, 8192, &[3; 4096], true);
    let Body::R2t {
        ttt,
        offset: 20480,
        len: 4096,
        r2t_sn: 2,
        ..
    } = b.sent()[0].body
    else {
        panic!("no R2T")
    };
    b.data_out(1, r2ts[1].0, 0, 12288, &[4; 8192], true);
    b.data_out(1, ttt, 0, 20480, &[5; 4096], true);
    let Some((
        _,
        BlockRequest::Write {
            offset: 0,
            data,
            fua: false,
        },
    )) = b.out.requests.pop()
    else {
        panic!("no write")
    };
    let mut expected = vec![1; 4096];
    for byte in [2, 3, 4, 4, 5] {
        expected.extend(vec![byte; 4096]);
    }
    assert_eq!(data, expected);
}

#[test]
fn out_of_order_write_data_fails_only_its_command() {
    let mut b = fixture();
    let cdb = [0x2a, 0, 0, 0, 0, 0, 0, 0, 8, 0];
    b.command_with(sn(0), 1, &cdb, 4096, false, &[], false);
    b.data_out(1, NO_TAG, 5, 0, &[0; 512], false);
    let sent = b.sent();
    assert!(
        matches!(sent[0].body, Body::Command { status: 2, .. }),
        "{sent:?}"
    );
    b.data_out(1, NO_TAG, 6, 512, &[0; 512], true);
    assert!(b.sent().is_empty() && b.out.close.is_none() && b.session.is_drained());
}

#[test]
fn an_unknown_opcode_is_rejected_and_ends_the_connection() {
    let mut b = fixture();
    let mut bhs = Bhs::new(0x1f);
    bhs.0[16] = 9;
    let pdu = Pdu {
        bhs,
        ahs: Bytes::new(),
        data: Vec::new(),
        start: 0,
        digest_ok: true,
    };
    b.session.receive(b.now, pdu, &mut b.out);
    assert!(matches!(b.sent()[0].body, Body::Reject { reason: 5 }));
    assert!(matches!(b.out.close, Some(End::Protocol(_))));
}

#[test]
fn data_digest_error_is_rejected_and_ends_the_connection() {
    let mut b = fixture();
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: 1,
        ttt: NO_TAG,
        cmd_sn: sn(0),
        exp_stat_sn: 0,
    };
    let bhs = Request::NopOut(nop).encode();
    let pdu = Pdu {
        bhs,
        ahs: Bytes::new(),
        data: b"x".to_vec(),
        start: 0,
        digest_ok: false,
    };
    b.session.receive(b.now, pdu, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Reject { reason: 2 },
            ..
        }]
    ));
    assert!(b.out.close.is_some());
}

#[test]
fn idle_initiator_is_pinged_and_then_times_out() {
    let mut b = fixture();
    assert!(!b.session.tick(b.now + PING_AFTER / 2, &mut b.out));
    assert!(b.sent().is_empty());
    let pinged = b.now + PING_AFTER;
    assert!(!b.session.tick(pinged, &mut b.out));
    let Body::NopIn {
        itt: NO_TAG, ttt, ..
    } = b.sent()[0].body
    else {
        panic!("no ping")
    };
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: NO_TAG,
        ttt,
        cmd_sn: sn(0),
        exp_stat_sn: 0,
    };
    b.now = pinged;
    b.receive(Request::NopOut(nop), &[]);
    assert!(
        !b.session.tick(pinged + PING_TIMEOUT, &mut b.out),
        "the initiator responded, so it gets a new ping"
    );
    assert!(
        b.session
            .tick(pinged + PING_TIMEOUT + PING_TIMEOUT, &mut b.out)
    );
}

#[test]
fn a_logout_is_answered_after_the_commands_it_ends() {
    let mut b = fixture();
    b.command(sn(0), 1, &READ, 512, true);
    let tag = b.out.requests[0].0;
    let logout = request::Logout {
        immediate: true,
        reason: 0,
        itt: 2,
        cid: 7,
        cmd_sn: sn(1),
        exp_stat_sn: 0,
    };
    b.receive(Request::Logout(logout), &[]);
    assert_eq!(b.out.aborts, [tag]);
    assert!(b.sent().is_empty());
    b.session.complete(tag, BlockOutcome::Aborted, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Logout { response: 0, .. },
            ..
        }]
    ));
    assert_eq!(b.out.close, Some(End::Logout));
}

proptest! {
    #[test]
    fn arbitrary_pdus_never_panic_and_every_request_is_accounted_for(
        pdus in proptest::collection::vec(
            (0usize..8, proptest::collection::vec(any::<u8>(), BHS_LEN), 0usize..3000, 0u32..4), 1..60)
    ) {
        let mut b = fixture();
        let mut submitted = 0usize;
        let mut completed = 0usize;
        for (kind, bytes, len, near) in pdus {
            let mut bhs = Bhs([0; BHS_LEN]);
            bhs.0.copy_from_slice(&bytes);
            bhs.0[0] = [0x00, 0x01, 0x01, 0x01, 0x05, 0x02, 0x42, 0x04][kind];
            bhs.0[4] = 0;
            bhs.put_u32(16, near);
            bhs.put_u32(24, b.session.window().0.0);
            if kind < 4 && kind > 0 {
                bhs.0[32] = [0x2a, 0x28, 0x2f, 0x93][near as usize];
                bhs.0[33] = 0;
                bhs.put(34, &[0, 0, 0, bytes[37], 0, 0, bytes[40] & 15, 0]);
                bhs.put_u32(20, u32::from(bytes[21]) * 64);
            }
            bhs.set_data_len(len);
            let mut data = b.session.place(&bhs);
            let start = data.len();
            data.extend_from_slice(&vec![0; len]);
            let pdu = Pdu { bhs, ahs: Bytes::new(), data, start, digest_ok: true };
            b.session.receive(b.now, pdu, &mut b.out);
            b.sent();
            submitted += b.out.requests.len();
            for (i, (tag, request)) in std::mem::take(&mut b.out.requests).into_iter().enumerate() {
                if i % 2 == 0 {
                    completed += 1;
                    let pieces = match request {
                        BlockRequest::Read { len, .. } => vec![Bytes::from(vec![0; len as usize])],
                        _ => vec![],
                    };
                    b.session.complete(tag, BlockOutcome::Done(pieces), &mut b.out);
                }
            }
            if b.out.close.is_some() {
                break;
            }
        }
        b.sent();
        prop_assert!(completed <= submitted);
    }
}

fn one_block(itt: u32, cmd_sn: CmdSn, immediate: bool, attribute: u8, write: bool) -> Request {
    let mut cdb = [0; 16];
    cdb[..10].copy_from_slice(&READ);
    cdb[0] = if write { 0x2a } else { 0x28 };
    let read = !write;
    let lun = 0;
    let last = true;
    let expected_len = 512;
    let exp_stat_sn = 0;
    Request::Command(request::Command {
        immediate,
        last,
        read,
        write,
        attribute,
        lun,
        itt,
        expected_len,
        cmd_sn,
        exp_stat_sn,
        cdb,
    })
}

/// A task management request. `of` is the ITT and CmdSN of the referenced command.
fn manage(
    function: request::Function,
    lun: u64,
    itt: u32,
    cmd_sn: CmdSn,
    of: (u32, CmdSn),
) -> Request {
    let (referenced, ref_cmd_sn) = of;
    Request::TaskManagement(request::TaskManagement {
        immediate: true,
        function,
        lun,
        itt,
        referenced,
        cmd_sn,
        exp_stat_sn: 0,
        ref_cmd_sn,
    })
}

#[test]
fn data_that_does_not_match_its_r2t_fails_only_its_command() {
    let cdb = [0x2a, 0, 0, 0, 0, 0, 0, 0, 16, 0]; // 8192 bytes
    for (data_sn, offset, len, last) in [
        (1, 0, 4096, false),
        (0, 512, 4096, false),
        (0, 0, 8704, true),
        (0, 0, 4096, true),
        (0, 0, 8192, false),
    ] {
        let mut b = fixture();
        b.command(sn(0), 1, &cdb, 8192, false);
        let Body::R2t {
            ttt,
            offset: 0,
            len: 8192,
            ..
        } = b.sent()[0].body
        else {
            panic!("no R2T")
        };
        b.data_out(1, ttt, data_sn, offset, &vec![1; len], last);
        let sent = b.sent();
        let failed = matches!(
            sent[..],
            [Response {
                body: Body::Command { status: 2, .. },
                ..
            }]
        );
        assert!(
            failed,
            "number {data_sn}, offset {offset}, {len} bytes, last {last}: {sent:?}"
        );
        assert!(b.out.requests.is_empty() && b.out.close.is_none() && b.session.is_drained());
    }
}

#[test]
fn aborting_an_ordered_command_unblocks_later_commands() {
    for collects in [false, true] {
        let mut b = fixture();
        // In flight on the device, or still waiting for its data.
        b.receive(one_block(0, sn(0), false, 2, collects), &[]);
        b.receive(one_block(1, sn(1), false, 1, false), &[]);
        let begun = usize::from(!collects);
        assert_eq!(
            b.out.requests.len(),
            begun,
            "the read waits for the ORDERED command"
        );
        b.receive(
            manage(request::Function::AbortTask, 0, 9, sn(2), (0, sn(0))),
            &[],
        );
        for tag in std::mem::take(&mut b.out.aborts) {
            b.session.complete(tag, BlockOutcome::Aborted, &mut b.out);
        }
        assert_eq!(b.out.requests.len(), begun + 1);
    }
}

#[test]
fn admission_respects_the_memory_limit() {
    let mut b = fixture();
    let mut cdb = READ;
    cdb[7..9].copy_from_slice(&[0x20, 0]); // 4 MiB
    let fit = (MEMORY >> 22) as usize;
    for n in 0..fit as u32 + 2 {
        b.command(sn(n), n, &cdb, 4 << 20, true);
    }
    assert_eq!(b.out.requests.len(), fit);
    let tag = b.out.requests[0].0;
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 4 << 20].into()]),
        &mut b.out,
    );
    assert_eq!(b.out.requests.len(), fit, "the response is still unsent");
    b.sent();
    assert_eq!(b.out.requests.len(), fit + 1);
}

#[test]
fn immediate_commands_and_task_management_have_their_own_limits() {
    let mut b = fixture();
    b.command(sn(0), 0, &READ, 512, true);
    for itt in 1..=MAX_IMMEDIATE as u32 + 1 {
        b.receive(one_block(itt, sn(1), true, 1, false), &[]);
    }
    assert_eq!(b.out.requests.len(), 1 + MAX_IMMEDIATE);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Reject { reason: 6 },
            ..
        }]
    ));
    // All wait for the first command, except the last, which exceeds the limit.
    for itt in 100..=100 + MAX_MANAGEMENT as u32 {
        b.receive(
            manage(request::Function::AbortTask, 0, itt, sn(1), (0, sn(0))),
            &[],
        );
    }
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement {
                itt: 116,
                response: 255
            },
            ..
        }]
    ));
}

#[test]
fn command_aborted_before_delivery_is_never_executed() {
    let mut b = fixture();
    let complete = |sent: &[Response]| {
        matches!(
            sent,
            [Response {
                body: Body::TaskManagement { response: 0, .. },
                ..
            }]
        )
    };
    // The command has arrived early.
    b.command(sn(1), 1, &READ, 512, true);
    b.receive(
        manage(request::Function::AbortTask, 0, 99, sn(2), (1, sn(1))),
        &[],
    );
    assert!(complete(&b.sent()));
    b.command(sn(0), 0, &READ, 512, true);
    assert_eq!((b.out.requests.len(), b.session.window().0), (1, sn(2)));
    // The command has not arrived yet.
    b.receive(
        manage(request::Function::AbortTask, 0, 99, sn(3), (2, sn(2))),
        &[],
    );
    assert!(complete(&b.sent()));
    b.command(sn(2), 2, &READ, 512, true);
    assert_eq!((b.out.requests.len(), b.session.window().0), (1, sn(3)));
    for itt in 5..8 {
        b.command(sn(5), itt, &READ, 512, true);
    }
    assert_eq!(b.session.window.held(), 1, "one request is held per CmdSN");
}

#[test]
fn excess_write_data_is_reported_as_a_residual() {
    use super::super::pdu::response::Residual;
    let mut b = fixture();
    b.command_with(
        sn(0),
        1,
        &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0],
        1024,
        false,
        &[1; 1024],
        true,
    );
    let Some((tag, BlockRequest::Write { data, .. })) = b.out.requests.pop() else {
        panic!("no write")
    };
    assert_eq!(data.len(), 512);
    b.session
        .complete(tag, BlockOutcome::Done(vec![]), &mut b.out);
    let Body::Command {
        status: 0,
        residual,
        ..
    } = b.sent()[0].body
    else {
        panic!("the write failed")
    };
    assert_eq!(residual, Residual::Underflow(512));
}

#[test]
fn task_management_for_another_lun_has_no_effect() {
    let mut b = fixture();
    b.command(sn(0), 1, &READ, 512, true);
    b.receive(
        manage(
            request::Function::LunReset,
            1 << 48,
            2,
            sn(1),
            (NO_TAG, sn(0)),
        ),
        &[],
    );
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement { response: 2, .. },
            ..
        }]
    ));
    assert!(b.out.aborts.is_empty() && b.out.others.is_empty());
}

#[test]
fn commands_that_another_initiator_clears_are_answered() {
    for clear in [Clear::TaskSet, Clear::Reset] {
        let mut b = fixture();
        b.command(sn(0), 1, &READ, 512, true);
        // This one still waits for its data.
        b.command(sn(1), 2, &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512, false);
        b.sent();
        b.session.clear(1, clear, &mut b.out);
        let [tag] = b.out.aborts[..] else {
            panic!("{:?}", b.out.aborts)
        };
        b.session.complete(tag, BlockOutcome::Aborted, &mut b.out);
        let sent = b.sent();
        let answered = sent.iter().map(|response| match response.body {
            Body::Command { itt, status, .. } => (itt, status),
            ref other => panic!("{other:?}"),
        });
        assert_eq!(
            answered.collect::<Vec<_>>(),
            [(2, status::TASK_ABORTED), (1, status::TASK_ABORTED)]
        );
        assert_eq!(b.out.cleared, [1]);
    }
}

#[test]
fn a_command_that_its_own_initiator_aborts_is_never_answered() {
    let mut b = fixture();
    b.command(sn(0), 1, &READ, 512, true);
    b.receive(
        manage(request::Function::AbortTask, 0, 2, sn(1), (1, sn(0))),
        &[],
    );
    b.session.clear(1, Clear::Reset, &mut b.out);
    let tag = b.out.aborts[0];
    b.session.complete(tag, BlockOutcome::Aborted, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement { response: 0, .. },
            ..
        }]
    ));
}

#[test]
fn write_same_takes_one_block_of_data_and_no_other_amount() {
    for len in [0, 512, 1024] {
        let mut b = fixture();
        let cdb = [0x41, 0, 0, 0, 0, 0, 0, 0, 8, 0];
        b.command_with(sn(0), 1, &cdb, len as u32, false, &vec![0; len], true);
        assert_eq!(b.out.requests.len(), usize::from(len == 512), "{len} bytes");
    }
}

#[test]
fn forbidden_unsolicited_data_fails_only_its_command() {
    let cdb = [0x2a, 0, 0, 0, 0, 0, 0, 0, 16, 0]; // 8192 bytes
    // Unannounced data, a gap in the data, and more data than the first burst.
    for (last, offset, len) in [(true, 0, 512), (false, 512, 512), (false, 0, 4608)] {
        let mut b = fixture();
        b.command_with(sn(0), 1, &cdb, 8192, false, &[], last);
        b.sent();
        b.data_out(1, NO_TAG, 0, offset, &vec![1; len], true);
        let sent = b.sent();
        let failed = matches!(
            sent[..],
            [Response {
                body: Body::Command { status: 2, .. },
                ..
            }]
        );
        assert!(
            failed,
            "last {last}, offset {offset}, {len} bytes: {sent:?}"
        );
        assert!(b.out.requests.is_empty() && b.out.close.is_none() && b.session.is_drained());
    }
}

#[test]
fn flush_is_retried_after_an_earlier_loss_but_reports_its_own_failure() {
    let mut b = fixture();
    // INQUIRY and READ CAPACITY mark the initiator as newly started.
    b.command(sn(0), 0, &[0x12, 0, 0, 0, 96, 0], 96, true);
    b.command(sn(1), 1, &[0x25], 8, true);
    b.command(sn(2), 2, &[0x35], 0, true);
    b.sent();
    let state = DeviceState {
        power_on: 1,
        own_lost: 0,
        capacity: 0,
        gone: false,
    };
    b.session.update(b.session.info.clone(), state);
    let tag = b.out.requests.pop().expect("the flush is submitted").0;
    b.session
        .complete(tag, BlockOutcome::WriteFailed, &mut b.out);
    assert_eq!(
        std::mem::take(&mut b.out.requests),
        [(tag, BlockRequest::Flush)]
    );
    assert!(b.sent().is_empty());
    // Now a disk has failed.
    b.session
        .complete(tag, BlockOutcome::WriteFailed, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Command {
                status: status::CHECK_CONDITION,
                ..
            },
            ..
        }]
    ));
}

#[test]
fn commands_without_device_io_complete_while_the_device_is_stalled() {
    let mut b = fixture();
    // An ORDERED command blocks the admission of others.
    b.receive(one_block(0, sn(0), false, 2, false), &[]);
    b.command(sn(1), 1, &[0], 0, true);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Command {
                itt: 1,
                status: 0,
                ..
            },
            ..
        }]
    ));
}

#[test]
fn task_management_waits_for_other_sessions() {
    use request::Function::{ClearTaskSet, LunReset, TargetColdReset, TargetWarmReset};
    for (function, clear) in [
        (ClearTaskSet, Clear::TaskSet),
        (LunReset, Clear::Reset),
        (TargetWarmReset, Clear::Reset),
        (TargetColdReset, Clear::Cold),
    ] {
        let mut b = fixture();
        b.receive(manage(function, 0, 1, sn(0), (NO_TAG, sn(0))), &[]);
        let [Others { id, clear: asked }] = b.out.others[..] else {
            panic!("{function:?}: {:?}", b.out.others)
        };
        assert_eq!(asked, clear, "{function:?}");
        assert!(
            b.sent().is_empty(),
            "{function:?}: other sessions may still write"
        );
        b.session.others_done(id, &mut b.out);
        assert!(matches!(
            b.sent()[..],
            [Response {
                body: Body::TaskManagement {
                    itt: 1,
                    response: 0
                },
                ..
            }]
        ));
        assert_eq!(b.out.close.is_some(), clear == Clear::Cold, "{function:?}");
    }
}

#[test]
fn write_with_all_its_data_still_waits_for_admission() {
    let mut b = fixture();
    b.receive(one_block(0, sn(0), false, 2, false), &[]);
    b.command_with(
        sn(1),
        1,
        &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0],
        512,
        false,
        &[],
        false,
    );
    b.data_out(1, NO_TAG, 0, 0, &[1; 512], true);
    let [(ordered, _)] = b.out.requests[..] else {
        panic!("{:?}", b.out.requests)
    };
    b.session.complete(
        ordered,
        BlockOutcome::Done(vec![vec![0; 512].into()]),
        &mut b.out,
    );
    assert!(
        matches!(b.out.requests[..], [_, (_, BlockRequest::Write { .. })]),
        "the write starts after the ORDERED command"
    );
}

#[test]
fn writing_to_the_socket_is_not_hearing_from_the_initiator() {
    let mut b = fixture();
    let began = b.now;
    b.command(sn(0), 1, &READ, 512, true);
    let tag = b.out.requests[0].0;
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 512].into()]),
        &mut b.out,
    );
    b.now += PING_AFTER / 2;
    assert_eq!(b.sent().len(), 1);
    assert!(!b.session.tick(began + PING_AFTER, &mut b.out));
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::NopIn { .. },
            ..
        }]
    ));
    assert!(
        b.session
            .tick(began + PING_AFTER + PING_TIMEOUT, &mut b.out)
    );
}

#[test]
fn answer_to_a_ping_overtakes_unsent_read_data() {
    let mut b = fixture();
    let mut cdb = READ;
    cdb[7..9].copy_from_slice(&[0x08, 0]); // 1 MiB
    b.command(sn(0), 1, &cdb, 1 << 20, true);
    let tag = b.out.requests[0].0;
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 1 << 20].into()]),
        &mut b.out,
    );
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: 2,
        ttt: NO_TAG,
        cmd_sn: sn(1),
        exp_stat_sn: 0,
    };
    b.receive(Request::NopOut(nop), &[]);
    let sent = b.sent();
    let answer = sent
        .iter()
        .position(|pdu| matches!(pdu.body, Body::NopIn { .. }))
        .unwrap();
    assert!(
        answer as u64 * 4096 <= backlog::WIRE_BYTES,
        "{answer} PDUs came first"
    );
    assert_eq!(
        (sent.len(), sent[256].stat_sn),
        (257, sent[answer].stat_sn + 1),
        "StatSN follows the order sent"
    );
}

#[test]
fn ended_session_does_not_wait_for_other_sessions() {
    let mut b = fixture();
    b.receive(
        manage(request::Function::LunReset, 0, 1, sn(0), (NO_TAG, sn(0))),
        &[],
    );
    assert!(!b.session.is_drained());
    b.session.end(&mut b.out);
    assert!(
        b.session.is_drained(),
        "the next login of this port waits for it"
    );
}

#[test]
fn aborting_all_tasks_waits_for_requests_in_flight() {
    use request::Function::{AbortTaskSet, ClearTaskSet, LunReset};
    for function in [AbortTaskSet, ClearTaskSet, LunReset] {
        let mut b = fixture();
        b.command_with(
            sn(0),
            1,
            &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0],
            512,
            false,
            &[1; 512],
            true,
        );
        b.receive(manage(function, 0, 2, sn(1), (NO_TAG, sn(0))), &[]);
        for others in std::mem::take(&mut b.out.others) {
            b.session.others_done(others.id, &mut b.out);
        }
        assert!(
            b.sent().is_empty(),
            "{function:?}: the write may still land"
        );
        let [tag] = b.out.aborts[..] else {
            panic!("{function:?}: {:?}", b.out.aborts)
        };
        b.session
            .complete(tag, BlockOutcome::Done(vec![]), &mut b.out);
        assert!(matches!(
            b.sent()[..],
            [Response {
                body: Body::TaskManagement {
                    itt: 2,
                    response: 0
                },
                ..
            }]
        ));
    }
}

#[test]
fn concurrent_resets_complete_independently() {
    let mut b = fixture();
    for itt in [1, 2] {
        b.receive(
            manage(request::Function::LunReset, 0, itt, sn(0), (NO_TAG, sn(0))),
            &[],
        );
    }
    let [Others { id: first, .. }, Others { id: second, .. }] = b.out.others[..] else {
        panic!("{:?}", b.out.others)
    };
    b.session.others_done(first, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement {
                itt: 1,
                response: 0
            },
            ..
        }]
    ));
    b.session.others_done(second, &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement {
                itt: 2,
                response: 0
            },
            ..
        }]
    ));
}

#[test]
fn response_holds_its_memory_until_fully_sent() {
    let mut b = fixture();
    let mut cdb = READ;
    cdb[7..9].copy_from_slice(&[0x20, 0]); // 4 MiB
    let fit = (MEMORY >> 22) as usize;
    for n in 0..=fit as u32 {
        b.command(sn(n), n, &cdb, 4 << 20, true);
    }
    let tag = b.out.requests[0].0;
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 4 << 20].into()]),
        &mut b.out,
    );
    // The socket accepts only the first header.
    b.out.wire.advance(BHS_LEN);
    b.session.written(b.now, &mut b.out);
    assert_eq!(b.out.requests.len(), fit, "the rest is still unsent");
}

#[test]
fn waiting_commands_do_not_start_during_another_initiators_reset() {
    let mut b = fixture();
    // An ordered write that waits for its data, and a read behind it.
    b.receive(one_block(0, sn(0), false, 2, true), &[]);
    b.receive(one_block(1, sn(1), false, 1, false), &[]);
    b.session.clear(1, Clear::Reset, &mut b.out);
    assert!(b.out.requests.is_empty(), "{:?}", b.out.requests);
    assert!(b.session.is_drained());
}

#[test]
fn closing_session_finishes_requests_in_flight_and_starts_none() {
    let mut b = fixture();
    b.command(sn(0), 1, &READ, 512, true);
    // This one waits for its data, and an ordered one for both.
    b.command(sn(1), 2, &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512, false);
    b.receive(one_block(3, sn(2), false, 2, false), &[]);
    let [(tag, _)] = b.out.requests[..] else {
        panic!("{:?}", b.out.requests)
    };
    b.session.close(&mut b.out);
    assert!(!b.session.is_idle(), "the read is still in flight");
    b.session.complete(
        tag,
        BlockOutcome::Done(vec![vec![0; 512].into()]),
        &mut b.out,
    );
    assert_eq!(b.out.requests.len(), 1, "no further command starts");
    assert!(b.session.is_idle());
}

#[test]
fn only_a_failed_flush_reports_a_loss() {
    let mut b = fixture();
    b.command_with(
        sn(0),
        0,
        &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0],
        512,
        false,
        &[1; 512],
        true,
    );
    let state = DeviceState {
        power_on: 1,
        own_lost: 0,
        capacity: 0,
        gone: false,
    };
    b.session.update(b.session.info.clone(), state);
    let tag = b.out.requests.pop().expect("the write is submitted").0;
    b.session
        .complete(tag, BlockOutcome::Done(vec![]), &mut b.out);
    let sent = b.sent();
    let [
        Response {
            stat_sn,
            body:
                Body::Command {
                    status: status::GOOD,
                    ..
                },
            ..
        },
    ] = sent[..]
    else {
        panic!("a loss must not fail a write: {sent:?}")
    };
    // The initiator acknowledges this response.
    let exp_stat_sn = stat_sn.wrapping_add(1);
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: 9,
        ttt: NO_TAG,
        cmd_sn: sn(1),
        exp_stat_sn,
    };
    b.receive(Request::NopOut(nop), &[]);
    b.command(sn(1), 1, &[0], 0, true); // POWER ON
    b.sent();
    b.command(sn(2), 2, &[0x35], 0, true);
    let tag = b.out.requests.pop().expect("the flush is submitted").0;
    b.session
        .complete(tag, BlockOutcome::Done(vec![]), &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Command {
                status: status::CHECK_CONDITION,
                ..
            },
            ..
        }]
    ));
}

#[test]
fn invalid_segment_length_is_rejected_after_login_too() {
    for (value, taken) in [
        ("0", 4096),
        ("511", 4096),
        ("512", 512),
        ("16777215", 0xff_ffff),
        ("16777216", 4096),
    ] {
        let mut b = fixture();
        let text = request::Text {
            immediate: true,
            last: true,
            more: false,
            lun: 0,
            itt: 1,
            ttt: NO_TAG,
            cmd_sn: sn(0),
            exp_stat_sn: 0,
        };
        b.receive(
            Request::Text(text),
            format!("MaxRecvDataSegmentLength={value}\0").as_bytes(),
        );
        assert!(matches!(
            b.sent()[..],
            [Response {
                body: Body::Text { last: true, .. },
                ..
            }]
        ));
        assert_eq!(b.session.parameters.max_send_segment, taken, "{value}");
    }
}

#[test]
fn reserved_or_duplicate_task_tag_ends_the_connection() {
    for itt in [1, NO_TAG] {
        let mut b = fixture();
        b.command(sn(0), 1, &READ, 512, true);
        b.command(sn(1), itt, &READ, 512, true);
        assert!(
            matches!(
                b.sent()[..],
                [Response {
                    body: Body::Reject { reason: 7 },
                    ..
                }]
            ),
            "{itt:#x}"
        );
        assert!(
            b.out.close.is_some() && b.out.requests.len() == 1,
            "{itt:#x}"
        );
    }
}

#[test]
fn abort_does_not_affect_a_command_sent_after_it() {
    let mut b = fixture();
    b.receive(
        manage(request::Function::AbortTask, 0, 99, sn(0), (7, sn(0))),
        &[],
    );
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::TaskManagement { response: 1, .. },
            ..
        }]
    ));
    b.command(sn(0), 0, &READ, 512, true);
    assert_eq!(b.out.requests.len(), 1);
}

#[test]
fn refused_write_is_answered_after_its_unsolicited_data() {
    let mut b = fixture();
    // Far beyond the end of the device.
    b.command_with(
        sn(0),
        1,
        &[0x2a, 0, 0xff, 0, 0, 0, 0, 0, 8, 0],
        4096,
        false,
        &[1; 1024],
        false,
    );
    assert!(b.sent().is_empty());
    b.data_out(1, NO_TAG, 0, 1024, &[1; 3072], true);
    let (tag, _) = b.out.asks.pop().expect("the refusal is confirmed");
    b.session
        .complete(tag, BlockOutcome::Done(Vec::new()), &mut b.out);
    assert!(matches!(
        b.sent()[..],
        [Response {
            body: Body::Command {
                itt: 1,
                status: status::CHECK_CONDITION,
                ..
            },
            ..
        }]
    ));
    assert!(b.out.requests.is_empty() && b.session.is_drained());
}

#[test]
fn ping_response_gets_no_reply() {
    let mut b = fixture();
    let nop = request::NopOut {
        immediate: true,
        lun: 0,
        itt: NO_TAG,
        ttt: 1,
        cmd_sn: sn(0),
        exp_stat_sn: 0,
    };
    b.receive(Request::NopOut(nop), &[]);
    assert!(b.sent().is_empty());
}
