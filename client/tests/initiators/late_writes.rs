//! An initiator that logs in again under a new ISID, while its first session still has a write on
//! its way.

use super::*;

fn write_block(seed: u64) -> Command {
    Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(pattern(512, seed))
}

/// Logs in through `portal`, and takes the unit attention.
async fn log_in(fixture: &Fixture, portal: SocketAddr, isid: u8) -> Session {
    let session = Session::connect(
        portal,
        &Options {
            isid: [isid; 6],
            ..fixture.options()
        },
    )
    .await
    .unwrap();
    session.read(0, 1).await.unwrap();
    session
}

#[test]
fn write_that_arrives_after_its_initiator_has_logged_in_again_is_not_executed() {
    for old_address in [1, 2] {
        with_target(|fixture| async move {
            let network = Network::to(fixture.portal, old_address).await;
            let old = log_in(&fixture, network.addr, 1).await;
            network.limit.set(Some(0));
            let _delayed = old.issue(write_block(1)).await.unwrap();
            let new = log_in(&fixture, fixture.portal, 2).await;
            new.write(0, pattern(512, 2), true).await.unwrap();

            network.is_one_way.set(true);
            network.limit.set(None);
            fixture.until(|_| network.discarded_bytes.get() > 0).await;
            assert_eq!(new.read(0, 1).await.unwrap(), pattern(512, 2));
            fixture
                .registry
                .disconnect(&iqn("tank"), &fixture.options().initiator);
            fixture
                .until(|fixture| fixture.target.sessions().is_empty())
                .await;
            assert_eq!(
                fixture.connect().await.read(0, 1).await.unwrap(),
                pattern(512, 2)
            );
        });
    }
}

#[test]
fn write_that_arrives_after_another_login_is_executed_if_its_initiator_answers() {
    with_target(|fixture| async move {
        let network = Network::to(fixture.portal, 1).await;
        let first = log_in(&fixture, network.addr, 1).await;
        network.limit.set(Some(0));
        let delayed = first.issue(write_block(1)).await.unwrap();
        let second = log_in(&fixture, fixture.portal, 2).await;
        second
            .write(0, pattern(512, 2), false)
            .await
            .expect("a silent session holds up no other");
        network.limit.set(None);
        assert_eq!(delayed.response().await.unwrap().status, status::GOOD);
        assert_eq!(second.read(0, 1).await.unwrap(), pattern(512, 1));
    });
}

#[test]
fn new_session_waits_for_the_started_write_of_a_session_that_does_not_answer() {
    with_target(|fixture| async move {
        let network = Network::to(fixture.portal, 1).await;
        let old = log_in(&fixture, network.addr, 1).await;
        fixture.memory.hold(Hold::Locked);
        let _started = old.issue(write_block(1)).await.unwrap();
        fixture.until(|fixture| fixture.memory.held() == 1).await;
        network.is_one_way.set(true);

        let new = fixture.connect().await;
        new.read_capacity16().await.unwrap();
        let repeated = new.issue(write_block(2)).await.unwrap();
        new.ping(Bytes::new()).await.unwrap();
        assert_eq!(fixture.memory.held(), 1);
        fixture.memory.hold(Hold::None);
        assert_eq!(repeated.response().await.unwrap().status, status::GOOD);
        assert_eq!(new.read(0, 1).await.unwrap(), pattern(512, 2));
    });
}
