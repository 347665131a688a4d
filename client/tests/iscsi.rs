//! End-to-end tests of the iSCSI target on loopback, with the crate's initiator and an in-memory
//! device.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use client::block::BlockOutcome;
use client::initiator::{Command, Error, Options, Session, discover};
use client::iscsi::pdu::request::Function;
use client::iscsi::pdu::response::Residual;
use client::iscsi::pdu::{CmdSn, NO_TAG, Request, request};
use client::iscsi::server::{LOGIN_TIME, MAX_LOGINS, Portal, Registry, ToCome};
use client::iscsi::session::{PING_AFTER, PING_TIMEOUT, WINDOW};
use client::iscsi::target::{MAX_SESSIONS, Target};
use client::iscsi::{PORTAL_GROUP_TAG, iqn};
use client::scsi::status;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

mod initiators;
mod memory;
mod repeats;
use memory::{Hold, Memory};

struct Fixture {
    memory: Rc<Memory>,
    target: Rc<Target>,
    registry: Registry,
    portal: SocketAddr,
}

impl Fixture {
    fn options(&self) -> Options {
        Options::new(iqn("tank"))
    }

    async fn connect(&self) -> Session {
        Session::connect(self.portal, &self.options())
            .await
            .expect("login")
    }

    /// Logs the last session out.
    async fn log_out(&self, session: Session) {
        session.logout().await.unwrap();
        self.until(|fixture| fixture.target.sessions().is_empty())
            .await;
    }

    async fn until(&self, condition: impl Fn(&Fixture) -> bool) {
        while !condition(self) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Runs a test against a target with an in-memory device, with a time limit.
fn with_target<F: Future<Output = ()>>(test: impl FnOnce(Rc<Fixture>) -> F) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        let memory = Memory::new("tank", 64 << 20);
        let target = Target::new(iqn("tank"), memory.clone());
        let registry = Registry::new(PORTAL_GROUP_TAG);
        let (sender, mut logins) = mpsc::unbounded_channel();
        registry.add(target.iqn(), sender);
        let portal = Portal::bind("127.0.0.1:0".parse().unwrap(), registry.clone()).unwrap();
        let fixture = Fixture {
            memory,
            target: target.clone(),
            registry,
            portal: portal.local_addr().unwrap(),
        };
        tokio::task::spawn_local(portal.run(std::future::pending()));
        tokio::task::spawn_local(async move {
            while let Some(login) = logins.recv().await {
                tokio::task::spawn_local(target.clone().serve(login));
            }
        });
        tokio::time::timeout(Duration::from_secs(60), test(Rc::new(fixture)))
            .await
            .expect("the test hangs");
    });
}

fn pattern(len: usize, seed: u64) -> Bytes {
    let mut data = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut data);
    data.into()
}

#[test]
fn discovery_names_every_target_and_the_address_connected_to() {
    with_target(|fixture| async move {
        let (sender, _keep) = mpsc::unbounded_channel();
        for i in 0..300 {
            fixture.registry.add(
                &iqn(&format!("volume-with-a-rather-long-name-{i:04}")),
                sender.clone(),
            );
        }
        let found = discover(fixture.portal).await.unwrap();
        assert_eq!(found.len(), 301, "more than one data segment of text");
        assert!(found.iter().any(|t| t.name == iqn("tank")));
        assert!(
            found
                .iter()
                .all(|t| t.addresses == [format!("{},1", fixture.portal)])
        );
        fixture.registry.advertise("nat.example:13260".into());
        assert_eq!(
            discover(fixture.portal).await.unwrap()[0].addresses,
            ["nat.example:13260,1"]
        );
        // A newer target has replaced this name. Only its own owner can remove it.
        fixture.registry.remove(&iqn("tank"), &sender);
        assert_eq!(discover(fixture.portal).await.unwrap().len(), 301);
        fixture.registry.add(&iqn("tank"), sender.clone());
        fixture.registry.remove(&iqn("tank"), &sender);
        let refused = Session::connect(fixture.portal, &fixture.options()).await;
        assert!(
            matches!(refused, Err(Error::Login { status: 0x0203 })),
            "{refused:?}"
        );
    });
}

#[test]
fn data_round_trips_in_every_transfer_mode() {
    with_target(|fixture| async move {
        let mut seed = 0;
        for bits in 0..16u32 {
            let mut options = fixture.options();
            options.header_digest = bits & 1 != 0;
            options.data_digest = bits & 2 != 0;
            options.initial_r2t = bits & 4 != 0;
            options.immediate_data = bits & 8 != 0;
            options.isid[5] = bits as u8;
            // Small and odd limits, so that bursts and segments do not divide the data.
            options.max_recv_segment = 5 * 512 + 4;
            options.max_burst = 33 * 1024;
            options.first_burst = 9 * 1024;
            let session = Session::connect(fixture.portal, &options).await.unwrap();
            for blocks in [1, 7, 18, 19, 66, 67, 1000] {
                seed += 1;
                let data = pattern(blocks * 512, seed);
                session
                    .write(seed, data.clone(), blocks == 7)
                    .await
                    .unwrap();
                assert_eq!(
                    session.read(seed, blocks as u32).await.unwrap(),
                    data,
                    "{options:?}, {blocks} blocks"
                );
            }
            assert_eq!(
                session.ping(pattern(2000, 1)).await.unwrap(),
                pattern(2000, 1)
            );
            session.logout().await.unwrap();
        }
        let session = fixture.connect().await;
        let data = pattern(4 << 20, 99);
        session.write(0, data.clone(), false).await.unwrap();
        assert_eq!(session.read(0, 8192).await.unwrap(), data);
    });
}

#[test]
fn common_commands_work() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        let capacity = session.read_capacity16().await.unwrap();
        assert_eq!((capacity.blocks, capacity.block_len), (131_072, 512));
        assert_eq!(&session.inquiry(None).await.unwrap()[8..16], b"md99    ");
        assert_eq!(session.inquiry(Some(0xb2)).await.unwrap()[5], 0xe4);
        let data = pattern(16 * 512, 1);
        session.write(0, data.clone(), true).await.unwrap();
        session.sync_cache().await.unwrap();
        session.unmap(0, 4).await.unwrap();
        session.write_zeroes(12, 4, false).await.unwrap();
        let back = session.read(0, 16).await.unwrap();
        assert!(back[..2048].iter().all(|&b| b == 0) && back[12 * 512..].iter().all(|&b| b == 0));
        assert_eq!(back[2048..12 * 512], data[2048..12 * 512]);
        let far = session.read(131_072, 1).await;
        assert!(
            matches!(
                far,
                Err(Error::Status {
                    status: 2,
                    key: 5,
                    code: 0x2100
                })
            ),
            "{far:?}"
        );
    });
}

#[test]
fn device_errors_reach_the_initiator_as_sense() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        for (outcome, key, code) in [
            (BlockOutcome::Medium { offset: 4096 }, 3, 0x1100),
            (BlockOutcome::WriteFailed, 4, 0x4400),
            (BlockOutcome::NoSpace, 7, 0x2707),
        ] {
            *fixture.memory.fail.borrow_mut() = Some(outcome);
            let result = session.write(0, pattern(512, 1), false).await;
            assert!(
                matches!(result, Err(Error::Status { status: 2, key: k, code: c }) if (k, c) == (key, code))
            );
        }
        session.write(0, pattern(512, 1), false).await.unwrap();
    });
}

#[test]
fn residuals_report_untransferred_bytes() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        let read = [0x28, 0, 0, 0, 0, 0, 0, 0, 2, 0];
        let more = session
            .execute(Command::new(&read).input(4096))
            .await
            .unwrap();
        assert_eq!(
            (more.status, more.residual, more.data.len()),
            (0, Residual::Underflow(3072), 1024)
        );
        let less = session
            .execute(Command::new(&read).input(512))
            .await
            .unwrap();
        assert_eq!(
            (less.status, less.residual, less.data.len()),
            (0, Residual::Overflow(512), 512)
        );
        let write = [0x2a, 0, 0, 0, 0, 0, 0, 0, 2, 0];
        let less = session
            .execute(Command::new(&write).output(pattern(512, 1)))
            .await
            .unwrap();
        assert_eq!((less.status, less.residual), (0, Residual::Overflow(512)));
        let refused = session
            .execute(Command::new(&[0xc1]).input(512))
            .await
            .unwrap();
        assert_eq!(
            (refused.status, refused.residual),
            (2, Residual::Underflow(512))
        );
    });
}

#[test]
fn command_window_closes_and_reopens() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let mut issued = Vec::new();
        for i in 0..WINDOW + 50 {
            issued.push(
                session
                    .issue(Command::new(&[0x28, 0, 0, 0, 0, i as u8, 0, 0, 1, 0]).input(512))
                    .await
                    .unwrap(),
            );
        }
        fixture
            .until(|fixture| fixture.memory.held() == WINDOW as usize)
            .await;
        // A ping is immediate and gets through; nothing else does.
        session.calls_are_blocked_but_pings_are_not(&fixture).await;
        fixture.memory.hold(Hold::None);
        for command in issued {
            assert_eq!(command.response().await.unwrap().data.len(), 512);
        }
    });
}

trait Blocked {
    async fn calls_are_blocked_but_pings_are_not(&self, fixture: &Fixture);
}

impl Blocked for Session {
    async fn calls_are_blocked_but_pings_are_not(&self, fixture: &Fixture) {
        // The initiator queues a ping behind the commands; another session's goes through at once.
        let mut options = fixture.options();
        options.isid[5] = 77;
        let other = Session::connect(fixture.portal, &options).await.unwrap();
        other.ping(Bytes::from_static(b"there?")).await.unwrap();
        assert_eq!(fixture.memory.held(), WINDOW as usize);
    }
}

#[test]
fn large_commands_wait_for_memory_and_all_complete() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        let data = pattern(4 << 20, 5);
        let mut issued = Vec::new();
        for i in 0..24u32 {
            let mut cdb = [0; 16];
            cdb[0] = if i % 2 == 0 { 0x8a } else { 0x88 };
            cdb[10..14].copy_from_slice(&8192u32.to_be_bytes());
            let command = Command::new(&cdb);
            let command = if i % 2 == 0 {
                command.output(data.clone())
            } else {
                command.input(4 << 20)
            };
            issued.push(session.issue(command).await.unwrap());
        }
        for (i, command) in issued.into_iter().enumerate() {
            let response = command.response().await.unwrap();
            assert_eq!(response.status, 0, "command {i}");
        }
    });
}

#[test]
fn an_ordered_command_waits_for_those_before_it() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let read = Command::new(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]).input(512);
        let mut ordered = read.clone();
        ordered.attribute = 2;
        let first = session.issue(read.clone()).await.unwrap();
        let second = session.issue(ordered).await.unwrap();
        let third = session.issue(read).await.unwrap();
        session.ping(Bytes::new()).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        fixture.memory.hold(Hold::None);
        for command in [first, second, third] {
            assert_eq!(command.response().await.unwrap().status, 0);
        }
    });
}

#[test]
fn abort_drops_unlocked_requests_and_awaits_locked_ones() {
    // R4
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        let write = Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, 3));
        fixture.memory.hold(Hold::Unlocked);
        let dropped = session.issue(write.clone()).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        assert_eq!(
            session
                .manage(Function::AbortTask, dropped.itt())
                .await
                .unwrap(),
            0
        );
        assert!(matches!(dropped.response().await, Err(Error::Aborted)));
        assert_eq!(fixture.memory.held(), 0);

        fixture.memory.hold(Hold::Locked);
        let awaited = session.issue(write).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        let abort = session.manage(Function::AbortTask, awaited.itt());
        tokio::pin!(abort);
        // While the device holds the write, the function is not answered; pings show that the
        // session is alive.
        tokio::select! {
            biased;
            answer = &mut abort => panic!("answered {answer:?} before the write had ended"),
            pong = session.ping(Bytes::new()) => drop(pong.unwrap()),
        }
        session.ping(Bytes::new()).await.unwrap();
        assert!((&mut abort).now_or_never().is_none());
        fixture.memory.hold(Hold::None);
        assert_eq!(abort.await.unwrap(), 0);
        assert!(matches!(awaited.response().await, Err(Error::Aborted)));
        assert_eq!(
            session.read(0, 1).await.unwrap(),
            pattern(512, 3),
            "the awaited write has taken effect"
        );
        assert_eq!(
            session.manage(Function::AbortTask, 0x1234).await.unwrap(),
            1
        );
    });
}

#[test]
fn lun_reset_clears_and_notifies_all_sessions() {
    with_target(|fixture| async move {
        let one = fixture.connect().await;
        let mut options = fixture.options();
        options.isid[5] = 9;
        let two = Session::connect(fixture.portal, &options).await.unwrap();
        fixture.memory.hold(Hold::Locked);
        let write = Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, 3));
        let victim = two.issue(write).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        let reset = one.manage(Function::LunReset, 0);
        tokio::pin!(reset);
        tokio::select! {
            biased;
            answer = &mut reset => panic!("answered {answer:?} before the other session's write had ended"),
            pong = one.ping(Bytes::new()) => drop(pong.unwrap()),
        }
        fixture.memory.hold(Hold::None);
        assert_eq!(reset.await.unwrap(), 0);
        for session in [&one, &two] {
            let answer = session.execute(Command::new(&[0])).await.unwrap();
            assert_eq!(answer.sense_code(), (6, 0x2903));
        }
        assert_eq!(
            victim.response().await.unwrap().status,
            status::TASK_ABORTED
        );
    });
}

#[test]
fn a_reinstated_session_ends_the_older_one_after_its_commands() {
    with_target(|fixture| async move {
        let old = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let write = Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, 8));
        let lost = old.issue(write).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        let options = fixture.options();
        let portal = fixture.portal;
        let mut new =
            tokio::task::spawn_local(async move { Session::connect(portal, &options).await });
        assert!(matches!(lost.response().await, Err(Error::ConnectionLost)));
        // R4: the login is not answered while the old session's write may still land.
        tokio::select! {
            early = &mut new => panic!("logged in too early: {early:?}"),
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
        assert_eq!(fixture.target.sessions().len(), 2);
        fixture.memory.hold(Hold::None);
        let new = new.await.unwrap().unwrap();
        assert_eq!(new.read(0, 1).await.unwrap(), pattern(512, 8));
        assert_eq!(fixture.target.sessions().len(), 1);
        assert!(old.is_closed());
    });
}

#[test]
fn device_state_changes_raise_unit_attentions() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.change(|state, info| {
            state.capacity += 1;
            info.bytes *= 2;
        });
        let ready = Command::new(&[0]);
        fixture.until(|_| true).await;
        session.ping(Bytes::new()).await.unwrap();
        assert_eq!(
            session.execute(ready.clone()).await.unwrap().sense_code(),
            (6, 0x2a09)
        );
        assert_eq!(session.read_capacity16().await.unwrap().blocks, 262_144);
        fixture.memory.change(|state, _| state.power_on += 1);
        session.ping(Bytes::new()).await.unwrap();
        assert_eq!(
            session.execute(ready.clone()).await.unwrap().sense_code(),
            (6, 0x2901)
        );
        assert_eq!(session.execute(ready).await.unwrap().status, 0);
    });
}

#[test]
fn connections_are_dropped_without_responses_when_the_device_is_gone() {
    // R1
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let read = session
            .issue(Command::new(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]).input(512))
            .await
            .unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        fixture.memory.change(|state, _| state.gone = true);
        assert!(matches!(read.response().await, Err(Error::ConnectionLost)));
        fixture
            .until(|fixture| fixture.target.sessions().is_empty())
            .await;
        let again = Session::connect(fixture.portal, &fixture.options()).await;
        assert!(matches!(again, Err(Error::ConnectionLost)), "{again:?}");
    });
}

#[test]
fn closing_target_finishes_started_commands() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let read = session
            .issue(Command::new(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]).input(512))
            .await
            .unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        let target = fixture.target.clone();
        let close =
            tokio::task::spawn_local(async move { target.close(Duration::from_secs(10)).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.memory.hold(Hold::None);
        assert_eq!(read.response().await.unwrap().status, 0);
        close.await.unwrap();
        assert!(fixture.target.sessions().is_empty());
        assert!(matches!(
            session.test_unit_ready().await,
            Err(Error::ConnectionLost)
        ));
        let again = Session::connect(fixture.portal, &fixture.options()).await;
        assert!(
            matches!(again, Err(Error::Login { status: 0x0301 })),
            "{again:?}"
        );
    });
}

#[test]
fn garbage_on_one_connection_does_not_affect_others() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        for seed in 0..30 {
            let mut stream = TcpStream::connect(fixture.portal).await.unwrap();
            let mut junk = pattern(4096, seed + 1).to_vec();
            if seed % 2 == 0 {
                // A login header followed by random text.
                junk[..48].fill(0);
                junk[0] = 0x43;
                junk[1] = 0x87;
                junk[6] = 4;
            }
            let _ = stream.write_all(&junk).await;
            let mut answer = Vec::new();
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut answer).await;
        }
        session.write(0, pattern(512, 1), false).await.unwrap();
        assert_eq!(session.read(0, 1).await.unwrap(), pattern(512, 1));
    });
}

#[test]
fn sessions_beyond_the_limit_are_refused_until_one_logs_out() {
    with_target(|fixture| async move {
        let mut options = fixture.options();
        let mut sessions = Vec::new();
        for i in 0..MAX_SESSIONS {
            options.isid[4..6].copy_from_slice(&(i as u16).to_be_bytes());
            sessions.push(Session::connect(fixture.portal, &options).await.unwrap());
        }
        options.isid[3] = 0xff;
        let refused = Session::connect(fixture.portal, &options).await;
        assert!(
            matches!(refused, Err(Error::Login { status: 0x0302 })),
            "{refused:?}"
        );
        sessions.pop().unwrap().logout().await.unwrap();
        fixture
            .until(|fixture| fixture.target.sessions().len() < MAX_SESSIONS)
            .await;
        Session::connect(fixture.portal, &options).await.unwrap();
    });
}

#[test]
fn other_luns_do_not_exist() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        let mut command = Command::new(&[0]);
        command.lun = 1 << 48;
        assert_eq!(
            session.execute(command).await.unwrap().sense_code(),
            (5, 0x2500)
        );
    });
}

#[test]
fn completed_commands_get_no_response_once_the_device_is_gone() {
    // R1
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let read = session
            .issue(Command::new(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]).input(512))
            .await
            .unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        // The device's task runs first, then the connection's: it finds the completion and the
        // state change together.
        fixture.memory.hold(Hold::None);
        fixture.memory.change(|state, _| state.gone = true);
        assert!(matches!(read.response().await, Err(Error::ConnectionLost)));
    });
}

#[test]
fn initiator_that_does_not_read_gets_back_pressure() {
    with_target(|fixture| async move {
        let pdu = |request: Request, data: &[u8]| {
            let mut bhs = request.encode();
            bhs.set_data_len(data.len());
            let mut bytes = [&bhs.0[..], data].concat();
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes
        };
        let login = request::Login {
            transit: true,
            more: false,
            stage: 1,
            next_stage: 3,
            version_max: 0,
            version_min: 0,
            isid: [0x80, 0, 0, 0, 0, 1],
            tsih: 0,
            itt: 1,
            cid: 0,
            cmd_sn: CmdSn(1),
            exp_stat_sn: 0,
        };
        let text = format!(
            "InitiatorName=iqn.x:i\0TargetName={}\0MaxRecvDataSegmentLength=262144\0",
            iqn("tank")
        );
        let mut stream = TcpStream::connect(fixture.portal).await.unwrap();
        stream
            .write_all(&pdu(Request::Login(login), text.as_bytes()))
            .await
            .unwrap();
        stream.read_exact(&mut [0; 48]).await.unwrap();
        let nop = request::NopOut {
            immediate: true,
            lun: 0,
            itt: 2,
            ttt: NO_TAG,
            cmd_sn: CmdSn(1),
            exp_stat_sn: 0,
        };
        let ping = pdu(Request::NopOut(nop), &[7; 128 << 10]);
        let mut sent = 0;
        while let Ok(written) =
            tokio::time::timeout(Duration::from_secs(1), stream.write_all(&ping)).await
        {
            written.unwrap();
            sent += ping.len();
            assert!(sent < 256 << 20, "the target keeps reading without limit");
        }
    });
}

#[test]
fn a_reset_waits_for_the_commands_of_a_session_that_is_just_ending() {
    // R4
    with_target(|fixture| async move {
        let old = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let write = Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, 8));
        let lost = old.issue(write).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        // From here on the test polls the futures in a fixed order.
        let (sender, mut logins) = mpsc::unbounded_channel();
        fixture.registry.add(fixture.target.iqn(), sender);
        let log_in = |port: u8| {
            let mut options = fixture.options();
            let portal = fixture.portal;
            options.isid[5] = port;
            tokio::task::spawn_local(async move { Session::connect(portal, &options).await })
        };
        let login = log_in(9);
        let mut served = Box::pin(fixture.target.clone().serve(logins.recv().await.unwrap()));
        let other = tokio::select! {
            () = &mut served => panic!("the session has ended"),
            session = login => session.unwrap().unwrap(),
        };
        let reset = other.manage(Function::LunReset, 0);
        tokio::pin!(reset);
        assert!((&mut reset).now_or_never().is_none());
        log_in(1);
        let mut again = Box::pin(fixture.target.clone().serve(logins.recv().await.unwrap()));
        tokio::time::sleep(Duration::from_millis(50)).await;
        // The old session gets both the end event and the reset before it is polled.
        assert!((&mut again).now_or_never().is_none());
        assert!((&mut served).now_or_never().is_none());
        tokio::select! {
            biased;
            answer = &mut reset => panic!("answered {answer:?} before the old session's write had ended"),
            () = &mut served => panic!("the session has ended"),
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
        fixture.memory.hold(Hold::None);
        tokio::select! {
            answer = &mut reset => assert_eq!(answer.unwrap(), 0),
            () = &mut served => panic!("the session has ended"),
        }
        assert!(matches!(lost.response().await, Err(Error::ConnectionLost)));
    });
}

#[test]
fn initiator_that_goes_silent_after_a_ping_times_out_on_schedule() {
    with_target(|fixture| async move {
        let network = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let here = network.local_addr().unwrap();
        let portal = fixture.portal;
        let network = tokio::task::spawn_local(async move {
            let (mut initiator, _) = network.accept().await.unwrap();
            let mut target = TcpStream::connect(portal).await.unwrap();
            // The first ping is answered. Then the network silently drops everything.
            let works = PING_AFTER + Duration::from_millis(500);
            let _ = tokio::time::timeout(
                works,
                tokio::io::copy_bidirectional(&mut initiator, &mut target),
            )
            .await;
            (initiator, target)
        });
        let _session = Session::connect(here, &fixture.options()).await.unwrap();
        let _open = network.await.unwrap();
        let silent = std::time::Instant::now();
        fixture
            .until(|fixture| fixture.target.sessions().is_empty())
            .await;
        let silent = silent.elapsed();
        assert!(
            silent < PING_AFTER + PING_TIMEOUT + Duration::from_secs(1),
            "{silent:?}"
        );
    });
}

#[test]
fn discovery_lists_temporarily_closed_targets() {
    with_target(|fixture| async move {
        // Both are exported here; "pool" is still being opened, or its gateway is being restarted.
        fixture
            .registry
            .expect(ToCome::These([iqn("tank"), iqn("pool")].into()));
        let found = discover(fixture.portal).await.unwrap();
        let names: Vec<String> = found.into_iter().map(|target| target.name).collect();
        assert_eq!(
            names,
            [iqn("pool"), iqn("tank")],
            "open-iscsi logs out of what is not listed, or forgets it"
        );
        // The gateway has just started, and does not know its targets yet.
        fixture.registry.expect(ToCome::Any);
        let refused = discover(fixture.portal).await;
        assert!(
            matches!(refused, Err(Error::Login { status: 0x0301 })),
            "{refused:?}"
        );
    });
}

#[test]
fn lost_writes_are_reported_once_per_host_and_not_after_a_reboot() {
    // R9
    with_target(|fixture| async move {
        for boots in [false, true] {
            let session = fixture.connect().await;
            session.write(0, pattern(512, 1), false).await.unwrap();
            fixture.log_out(session).await;
            fixture.memory.change(|state, _| state.power_on += 1);
            let session = fixture.connect().await;
            session.inquiry(None).await.unwrap();
            if boots {
                session.read_capacity16().await.unwrap();
            }
            let flushed = session.sync_cache().await;
            assert_eq!(flushed.is_ok(), boots, "{flushed:?}");
            fixture.log_out(session).await;
            let session = fixture.connect().await;
            session
                .sync_cache()
                .await
                .expect("the loss was already reported in another session");
            fixture.log_out(session).await;
        }
    });
}

#[test]
fn close_timeout_drops_the_connection_but_awaits_stalled_commands() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let write = Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, 1));
        let write = session.issue(write).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        fixture.target.close(Duration::from_millis(50)).await;
        assert!(matches!(write.response().await, Err(Error::ConnectionLost)));
        assert_eq!(
            fixture.target.sessions().len(),
            1,
            "R4: the write may still land"
        );
        fixture.memory.change(|state, _| state.gone = true);
        fixture
            .until(|fixture| fixture.target.sessions().is_empty())
            .await;
    });
}

#[test]
fn closing_target_sends_all_pending_read_data() {
    with_target(|fixture| async move {
        let session = fixture.connect().await;
        fixture.memory.hold(Hold::Locked);
        let mut cdb = [0; 16];
        cdb[0] = 0x88;
        cdb[10..14].copy_from_slice(&8192u32.to_be_bytes());
        let mut reads = Vec::new();
        // More than the sockets can buffer.
        for _ in 0..4 {
            reads.push(
                session
                    .issue(Command::new(&cdb).input(4 << 20))
                    .await
                    .unwrap(),
            );
        }
        fixture.until(|fixture| fixture.memory.held() == 4).await;
        let target = fixture.target.clone();
        let close =
            tokio::task::spawn_local(async move { target.close(Duration::from_secs(10)).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.memory.hold(Hold::None);
        for read in reads {
            assert_eq!(read.response().await.unwrap().data.len(), 4 << 20);
        }
        close.await.unwrap();
    });
}

#[test]
fn idle_connections_block_logins_only_until_they_time_out() {
    with_target(|fixture| async move {
        let mut silent = Vec::new();
        for _ in 0..MAX_LOGINS {
            silent.push(TcpStream::connect(fixture.portal).await.unwrap());
        }
        let began = std::time::Instant::now();
        let mut options = fixture.options();
        options.login_timeout = LOGIN_TIME * 2;
        Session::connect(fixture.portal, &options).await.unwrap();
        assert!(
            began.elapsed() > LOGIN_TIME / 2,
            "the limit on concurrent logins delays this one"
        );
    });
}

#[test]
fn hosts_with_the_same_isid_keep_separate_sessions() {
    with_target(|fixture| async move {
        let one = fixture.connect().await;
        let mut options = fixture.options();
        options.initiator = "iqn.2026-11.io.md99:another".into();
        let two = Session::connect(fixture.portal, &options).await.unwrap();
        one.test_unit_ready().await.unwrap();
        two.test_unit_ready().await.unwrap();
        assert_eq!(fixture.target.sessions().len(), 2);
    });
}
