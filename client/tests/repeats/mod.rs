//! The owner's side of a write that the other gateway may repeat. The tests play that gateway.

use client::forward::{Call, Initiator, Reply, Request, Return, WholeCommand};
use client::iscsi::Link;
use proto::id::Epoch;

use super::*;

const WRITE_FIRST_BLOCK: [u8; 16] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];

struct Partner {
    requests: mpsc::UnboundedSender<Request>,
    replies: mpsc::UnboundedReceiver<Reply>,
    /// The record's stamp, as the owner has announced it.
    record: u64,
}

impl Partner {
    async fn link(fixture: &Fixture) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        let (replies, mut receiver) = mpsc::unbounded_channel();
        let link = Link {
            tag: 2,
            requests,
            replies,
            registry: Some(fixture.registry.clone()),
        };
        tokio::task::spawn_local(fixture.target.clone().serve_link(link, Epoch(1), || true));
        let Some(Reply::Return {
            result: Return::Managed(record),
            ..
        }) = receiver.recv().await
        else {
            panic!("the owner announces no stamp");
        };
        Self {
            requests: sender,
            replies: receiver,
            record,
        }
    }

    /// Echoes the beats that precede the next result.
    async fn next_result(&mut self) -> Return {
        loop {
            match self.replies.recv().await.expect("the link lasts") {
                Reply::Beat { stamp, .. } => self.requests.send(Request::Echo(stamp)).unwrap(),
                Reply::Return { result, .. } => return result,
                ended @ Reply::Ended { .. } => panic!("{ended:?}"),
            }
        }
    }

    /// Returns with the write's answer, which the owner cannot know yet.
    async fn write(&mut self, data: Bytes) {
        let initiator = Initiator {
            name: "iqn.test:other".into(),
            alias: String::new(),
            isid: [0; 6],
            peer: "127.0.0.1:1".parse().unwrap(),
            read_only: false,
        };
        let call = Call::Command(WholeCommand {
            tag: 1,
            cdb: WRITE_FIRST_BLOCK,
            lun: 0,
            expected_len: 512,
            read: false,
            write: true,
            data,
            held: true,
        });
        let nexus = 1;
        let open = Request::Open {
            nexus,
            initiator,
            resumed: true,
        };
        for request in [open, Request::Call { nexus, call }] {
            self.requests.send(request).unwrap();
        }
        let result = self.next_result().await;
        assert!(
            matches!(&result, Return::Answer { answer, .. } if answer.status == status::GOOD),
            "{result:?}"
        );
    }
}

#[test]
fn overlapping_write_waits_until_the_partner_can_no_longer_repeat_its_own() {
    for is_link_lost in [false, true] {
        with_target(|fixture| async move {
            let session = fixture.connect().await;
            session.read(0, 1).await.unwrap();
            let (first, second) = (pattern(512, 1), pattern(512, 2));
            let mut partner = Partner::link(&fixture).await;
            let record = partner.record;
            partner.write(first.clone()).await;

            let overwrite = Command::new(&WRITE_FIRST_BLOCK[..10]).output(second.clone());
            let overwrite = session.issue(overwrite).await.unwrap();
            session.write(1, second.clone(), false).await.unwrap();
            assert_eq!(session.read(0, 1).await.unwrap(), first);

            if is_link_lost {
                drop(partner);
            } else {
                tokio::task::spawn_local(async move {
                    while let Some(Reply::Beat { stamp, .. }) = partner.replies.recv().await {
                        let _ = partner.requests.send(Request::Echo(stamp));
                    }
                });
            }
            assert_eq!(overwrite.response().await.unwrap().status, status::GOOD);
            assert_eq!(session.read(0, 1).await.unwrap(), second);
            let announced = Partner::link(&fixture).await.record;
            assert_eq!(announced, record + u64::from(is_link_lost));
        });
    }
}

/// PERSISTENT RESERVE OUT for a Write Exclusive reservation.
async fn reserve_out(session: &Session, action: u8, key: u64, other_key: u64) {
    let list = [key, other_key, 0].map(u64::to_be_bytes).concat();
    let command = Command::new(&[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0]).output(list.into());
    session.checked(command).await.unwrap();
}

#[test]
fn preemption_aborts_a_write_that_waits_for_its_turn() {
    const REGISTER: u8 = 0;
    const PREEMPT_AND_ABORT: u8 = 5;
    with_target(|fixture| async move {
        let victim = fixture.connect().await;
        let mut options = fixture.options();
        options.isid[5] ^= 1;
        let holder = Session::connect(fixture.portal, &options).await.unwrap();
        reserve_out(&victim, REGISTER, 0, 1).await;
        reserve_out(&holder, REGISTER, 0, 2).await;
        let first = pattern(512, 1);
        let mut partner = Partner::link(&fixture).await;
        partner.write(first.clone()).await;

        let overwrite = Command::new(&WRITE_FIRST_BLOCK[..10]).output(pattern(512, 2));
        let overwrite = victim.issue(overwrite).await.unwrap();
        victim.read(0, 1).await.unwrap();
        reserve_out(&holder, PREEMPT_AND_ABORT, 2, 1).await;
        drop(partner);
        let response = overwrite.response().await.unwrap();
        assert_eq!(response.status, status::TASK_ABORTED);
        assert_eq!(holder.read(0, 1).await.unwrap(), first);
    });
}
