use bytes::Bytes;
use client_export::Host;
use client_export::arbiter::{Arbiter, Ask};
use proto_cluster::cluster::{NexusId, ScsiOptions};

use super::*;
use crate::command::{Command, put};

const BYTES: u64 = 1 << 20;
/// The volume has opened after all replicas lost their caches.
const AFTER_LOSS: DeviceState = DeviceState {
    power_on: 1,
    own_lost: 0,
    capacity: 0,
    gone: false,
};
const FLUSH: u8 = 0x00;
const READ: u8 = 0x02;

/// An enabled controller, whose requests succeed at once.
struct Bench(Controller);

fn namespace(bytes: u64) -> Namespace {
    let id = uuid::Uuid::from_u128(1);
    Namespace {
        id,
        bytes,
        block_bytes: 512,
        stripe_bytes: 4096,
        write_cache: true,
        read_only: false,
    }
}

impl Bench {
    fn new(is_at_owner: bool) -> Self {
        let mut bench = Self(Controller::new(Identity::default(), namespace(BYTES), 0));
        if is_at_owner {
            bench.0.expect_session();
        }
        assert_eq!(bench.run(0, 0x7f, &[(11, 0x14), (12, 1)]), Status::SUCCESS);
        bench
    }

    fn attach(&mut self, history: &Rc<LossHistory>) {
        let session = Arbiter::new(ScsiOptions::default())
            .connect(Host::Nvme(NexusId::nvme("nqn.a", [0; 16])));
        self.0
            .attach(session, history.clone(), AFTER_LOSS, BYTES, &mut Vec::new());
    }

    fn run(&mut self, queue: u16, opcode: u8, dwords: &[(usize, u32)]) -> Status {
        self.complete(queue, opcode, dwords).status
    }

    fn complete(&mut self, queue: u16, opcode: u8, dwords: &[(usize, u32)]) -> Completion {
        let mut command = [0; 64];
        let mut out = Vec::new();
        command[0] = opcode;
        for (number, value) in dwords.iter() {
            put(&mut command, 4 * number, value.to_le_bytes());
        }
        self.0.submit(
            queue,
            Submission::new(Command(command), Bytes::new()),
            &mut out,
        );
        if let Output::Submit { tag, .. } = out[0] {
            out.clear();
            let data = Bytes::from(vec![0u8; Command(command).transfer_bytes()]);
            self.0
                .ended(tag, Ok(BlockOutcome::Done(vec![data])), &mut out);
        }
        let Output::Complete { completion, .. } = &out[0] else {
            panic!("no completion: {out:?}")
        };
        completion.clone()
    }

    fn identify_namespace(&mut self) -> Completion {
        self.complete(0, 0x06, &[(1, 1), (8, 4096)])
    }

    fn read_effects(&mut self) {
        assert_eq!(
            self.run(0, 0x02, &[(8, 4096), (10, 1023 << 16 | 5)]),
            Status::SUCCESS
        );
    }

    fn read(&mut self, block: u32) -> Status {
        self.run(1, READ, &[(1, 1), (8, 512), (10, block)])
    }

    fn flush(&mut self) -> Status {
        self.run(1, FLUSH, &[(1, 1)])
    }
}

#[test]
fn only_a_host_that_has_just_found_the_volume_is_exempt_from_a_loss() {
    // Whether the gateway is the owner, whether the effects are read before or after attaching, and
    // the first block.
    for (is_at_owner, before, after, block, expected) in [
        (true, false, true, 0, Status::SUCCESS),
        (true, true, false, 0, Status::SUCCESS),
        (true, false, true, 1, Status::WRITE_FAULT),
        (true, false, false, 0, Status::WRITE_FAULT),
        (false, true, false, 0, Status::WRITE_FAULT),
    ] {
        let mut bench = Bench::new(is_at_owner);
        if before {
            bench.read_effects();
        }
        bench.attach(&Rc::default());
        if after {
            bench.read_effects();
        }
        assert_eq!(bench.read(block), Status::SUCCESS);
        assert_eq!(
            bench.flush(),
            expected,
            "{:?}",
            (is_at_owner, before, after, block)
        );
    }
}

#[test]
fn new_controller_fails_a_flush_again_until_the_loss_is_acknowledged() {
    let history = Rc::default();
    let connect = || {
        let mut bench = Bench::new(true);
        bench.attach(&history);
        bench
    };
    let mut first = connect();
    assert_eq!([first.flush(), first.flush()], [Status::WRITE_FAULT; 2]);
    first.0.loss_delivered(1);
    assert_eq!(first.flush(), Status::SUCCESS);
    let mut second = connect();
    assert_eq!(second.flush(), Status::WRITE_FAULT);
    second.0.acknowledge_loss(1);
    assert_eq!(connect().flush(), Status::SUCCESS);
}

#[test]
fn controller_serves_exactly_one_volume_session() {
    let mut bench = Bench::new(false);
    assert_eq!(bench.read(0), Status::INACCESSIBLE);
    bench.attach(&Rc::default());
    assert_eq!(
        [bench.read(2047), bench.read(2048)],
        [Status::SUCCESS, Status::LBA_OUT_OF_RANGE]
    );
    bench.0.detach(&mut Vec::new());
    assert_eq!(bench.0.ending(), Some(End::Withdrawn));
}

#[test]
fn refusal_is_reported_only_once_the_state_is_known_to_be_current() {
    for (refusal, expected) in [
        (Refusal::Conflict, Status::RESERVATION_CONFLICT),
        (Refusal::ReadOnly, Status::WRITE_PROTECTED),
        (Refusal::SanitizeFailed, Status::SANITIZE_FAILED),
    ] {
        let mut bench = Bench::new(true);
        let mut command = [0; 64];
        let mut out = Vec::new();
        bench.attach(&Rc::default());
        command[0] = FLUSH;
        command[4] = 1;
        bench
            .0
            .submit(1, Submission::new(Command(command), Bytes::new()), &mut out);
        let Some(Output::Submit { tag, .. }) = out.pop() else {
            panic!("no request")
        };
        bench.0.ended(tag, Err(refusal), &mut out);
        let [
            Output::Submit {
                tag,
                request: Request::Ask(Ask::Confirm),
            },
        ] = out[..]
        else {
            panic!("{out:?}")
        };
        bench
            .0
            .ended(tag, Ok(BlockOutcome::Done(Vec::new())), &mut out);
        let [_, Output::Complete { completion, .. }] = &out[..] else {
            panic!("{out:?}")
        };
        assert_eq!(completion.status, expected);
    }
}

#[test]
fn command_beyond_the_end_may_be_repeated_if_the_volume_grows_meanwhile() {
    for (bytes, expected) in [
        (BYTES, Status::LBA_OUT_OF_RANGE),
        (2 * BYTES, Status::LBA_OUT_OF_RANGE.temporary()),
    ] {
        let mut bench = Bench::new(true);
        let mut command = [0; 64];
        let mut out = Vec::new();
        bench.attach(&Rc::default());
        // Write Zeroes, at block 2048.
        command[0] = 0x08;
        command[4] = 1;
        command[41] = 8;
        bench
            .0
            .submit(1, Submission::new(Command(command), Bytes::new()), &mut out);
        let [
            Output::Submit {
                tag,
                request: Request::Ask(Ask::Confirm),
            },
        ] = out[..]
        else {
            panic!("{out:?}")
        };
        bench.0.update(AFTER_LOSS, bytes, &mut out);
        bench
            .0
            .ended(tag, Ok(BlockOutcome::Done(Vec::new())), &mut out);
        let [_, Output::Complete { completion, .. }] = &out[..] else {
            panic!("{out:?}")
        };
        assert_eq!(completion.status, expected);
    }
}

#[test]
fn conflict_of_an_unregistered_host_waits_for_the_same_confirmation() {
    // Unregister with Ignore Existing Key, and Unregister and Replace with the key 0.
    for action in [1 | 8, 1, 2] {
        let mut bench = Bench::new(true);
        let mut command = [0; 64];
        let mut out = Vec::new();
        bench.attach(&Rc::default());
        command[0] = reservations::REGISTER;
        command[4] = 1;
        command[40] = action;
        bench.0.submit(
            1,
            Submission::new(Command(command), Bytes::from(vec![0u8; 16])),
            &mut out,
        );
        let [
            Output::Submit {
                tag,
                request: Request::Ask(Ask::Confirm),
            },
        ] = out[..]
        else {
            panic!("{out:?}")
        };
        bench
            .0
            .ended(tag, Ok(BlockOutcome::Done(Vec::new())), &mut out);
        let [_, Output::Complete { completion, .. }] = &out[..] else {
            panic!("{out:?}")
        };
        assert_eq!(
            completion.status,
            Status::RESERVATION_CONFLICT,
            "action {action}"
        );
    }
}

#[test]
fn bytes_that_are_read_after_the_keep_alive_has_expired_end_the_controller() {
    let mut bench = Bench::new(true);
    assert_eq!(
        bench.run(0, 0x09, &[(10, 0x0f), (11, 5_000)]),
        Status::SUCCESS
    );
    bench.0.heard(9_999, &mut Vec::new());
    assert_eq!(bench.0.ending(), None);
    bench.0.heard(19_999, &mut Vec::new());
    assert_eq!(bench.0.ending(), Some(End::Silent));
}

#[test]
fn get_features_honours_its_selector() {
    let mut bench = Bench::new(true);
    assert_eq!(
        bench.run(0, 0x09, &[(10, 0x0f), (11, 5_000)]),
        Status::SUCCESS
    );
    // The keep-alive timer, and the volatile write cache: current, default, saved and capabilities.
    for (feature, expected) in [(0x0f, [5_000, 0, 0, 0b100]), (0x06, [1, 1, 1, 0])] {
        let values = [0, 1, 2, 3].map(|selector: u32| {
            bench
                .complete(0, 0x0a, &[(10, selector << 8 | feature)])
                .result
        });
        assert_eq!(values, expected, "{feature:#x}");
    }
    for invalid in [4 << 8 | 0x0f, 3 << 8 | 0x7e] {
        assert_eq!(bench.run(0, 0x0a, &[(10, invalid)]), Status::INVALID_FIELD);
    }
}

#[test]
fn device_that_lags_behind_the_metadata_reports_no_size() {
    let mut bench = Bench::new(true);
    bench.attach(&Rc::default());
    bench.0.describe(namespace(2 * BYTES), &mut Vec::new());
    assert_eq!(
        bench.identify_namespace().status,
        Status::NAMESPACE_NOT_READY
    );
    bench.0.update(AFTER_LOSS, 2 * BYTES, &mut Vec::new());
    assert_eq!(
        bench.identify_namespace().data[0][..8],
        (2 * BYTES / 512).to_le_bytes()
    );
}

#[test]
fn host_of_an_earlier_volume_must_finish_a_scan_or_connect_afresh() {
    let read_changes = |bench: &mut Bench| {
        assert_eq!(
            bench.run(0, 0x02, &[(8, 4096), (10, 1023 << 16 | 4)]),
            Status::SUCCESS
        );
        bench.0.is_recognised()
    };
    let mut bench = Bench::new(true);
    bench.0.require_recognition();
    assert!(!read_changes(&mut bench));
    assert_eq!(bench.identify_namespace().status, Status::SUCCESS);
    assert!(
        !bench.0.is_recognised(),
        "the host may not have compared the NGUID yet"
    );
    assert!(read_changes(&mut bench));

    bench.0.require_recognition();
    bench.read_effects();
    assert!(bench.0.is_recognised());
}

#[test]
fn writes_of_4096_bytes_are_preferred_but_not_promised_to_be_atomic() {
    let mut bench = Bench::new(true);
    let page = bench.identify_namespace().data.concat();
    // NSFEAT makes NPWG and NPWA valid, but not NAWUPF. All sizes count from 0.
    assert_eq!((page[24] & 0b1_0010, page[64], page[66]), (0b1_0000, 7, 7));
    let controller = bench.complete(0, 0x06, &[(8, 4096), (10, 1)]).data.concat();
    assert_eq!(controller[528..530], [0, 0], "AWUPF");
}

#[test]
fn temperature_is_between_freezing_and_its_threshold() {
    let mut bench = Bench::new(true);
    let health = bench
        .complete(0, 0x02, &[(8, 512), (10, 127 << 16 | 2)])
        .data
        .concat();
    let threshold = bench.complete(0, 0x0a, &[(10, 0x04)]).result;
    assert!((273..threshold).contains(&u64::from(u16::from_le_bytes([health[1], health[2]]))));
}

#[test]
fn partner_announces_each_growth_once_the_host_has_read_the_last_change() {
    let mut bench = Bench::new(false);
    assert_eq!(
        bench.run(0, 0x09, &[(10, 0x0b), (11, 1 << 8)]),
        Status::SUCCESS
    );
    for bytes in [2 * BYTES, 3 * BYTES] {
        // An Asynchronous Event Request.
        let mut command = [0; 64];
        let mut out = Vec::new();
        command[0] = 0x0c;
        bench
            .0
            .submit(0, Submission::new(Command(command), Bytes::new()), &mut out);
        bench.0.describe(namespace(bytes), &mut out);
        let [Output::Complete { completion, .. }] = &out[..] else {
            panic!("{out:?}")
        };
        assert_eq!(
            completion.result, 0x04_0002,
            "a notice that names the changed-namespace log"
        );
        assert_eq!(
            bench
                .complete(0, 0x02, &[(8, 4096), (10, 1023 << 16 | 4)])
                .data[0][0],
            1
        );
        assert_eq!(
            bench.identify_namespace().data[0][..8],
            (bytes / 512).to_le_bytes()
        );
    }
}
