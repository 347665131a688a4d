//! Whatever one client sends or omits, at worst its own connection closes (F10).

use super::nfsd::{DEFAULT_CONNECTIONS, Nfsd};
use super::*;

const NOENT: u32 = 2;

async fn start(memory: &Memory, max_connections: usize) -> (Rc<Rig>, Rc<Nfsd>) {
    let rig = Rc::new(Rig::start(memory).await);
    let nfsd = Nfsd::start(&rig, memory, max_connections);
    (rig, nfsd)
}

/// Returns the reply, unless the connection ends.
async fn ask(client: &mut TcpStream, call: &[u8]) -> Option<Message> {
    client.write_all(call).await.ok()?;
    Message::read(client).await.ok()
}

async fn is_served(client: &mut TcpStream) -> bool {
    ask(client, lookup(0).bytes()).await == Some(reply(0, status::OK))
}

/// Each connection has reached nfsd before the next one opens.
async fn connect_many(rig: &Rig, count: usize) -> Vec<TcpStream> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = rig.dial().await;
        assert!(is_served(&mut client).await);
        clients.push(client);
    }
    clients
}

fn record(body: &[u8]) -> Vec<u8> {
    [&(1 << 31 | body.len() as u32).to_be_bytes(), body].concat()
}

fn padded_removal(bytes: usize) -> Vec<u8> {
    let mut body = Request::Remove(b'a').call(1).bytes()[4..].to_vec();
    body.resize(bytes, 0);
    record(&body)
}

#[test]
fn change_that_waits_for_the_volume_renews_its_lease_and_restarts_nothing() {
    run(async {
        let memory = Memory::with(b"a");
        let (rig, nfsd) = start(&memory, NFSD_CONNECTIONS).await;
        let mut clients = connect_many(&rig, 8).await;
        memory.history().is_stalled = true;
        let removal = Request::Remove(b'a').call(1);
        clients[0].write_all(removal.bytes()).await.unwrap();
        nfsd.wait_until(|seen| seen.renewals >= 2).await;
        assert!(is_served(&mut clients[1]).await);

        memory.history().is_stalled = false;
        let answer = Message::read(&mut clients[0]).await.unwrap();
        assert_eq!(answer, reply(1, status::OK));
    });
}

#[test]
fn error_that_waits_for_the_volume_renews_its_lease() {
    run(async {
        let memory = Memory::default();
        let rig = Rig::start(&memory).await;
        let mut ends = rig.connect().await;
        let mut body = Writer::default();
        body.words(&[op::SEQUENCE]).raw(SESSION);
        let call = Message::new_call(1, 1, body.words(&[1, SLOT, SLOT, 0]));
        ends.call(&call).await.unwrap();
        memory.history().is_stalled = true;
        let error = reply(1, status::STALE);
        ends.nfsd.write_all(error.bytes()).await.unwrap();

        let mut own = rig.nfsd.accept().await.unwrap().0;
        let renewal = Message::read(&mut own).await.unwrap();
        assert_eq!(Call::parse(&renewal).session, Some(*SESSION));
        memory.history().is_stalled = false;
        assert_eq!(Message::read(&mut ends.client).await.unwrap(), error);
    });
}

#[test]
fn message_that_nfsd_would_not_take_never_reaches_it() {
    let longest = 262_144 + rustix::param::page_size();
    let removal = Request::Remove(b'a').call(1).bytes()[4..].to_vec();
    let with_credentials = |kind: u8| {
        let mut body = removal.clone();
        body[27] = kind;
        record(&body)
    };
    let denial = Some(Message::new_denial(1));
    run(async {
        let (rig, nfsd) = start(&Memory::with(b"a"), NFSD_CONNECTIONS).await;
        let mut other = rig.dial().await;
        assert!(is_served(&mut other).await);
        for (sent, answer) in [
            (padded_removal(longest + (40 << 10)), None),
            (padded_removal(longest + 1), None),
            (record(&[]), None),
            (record(&removal[..7]), None),
            (record(&removal[..31]), denial.clone()),
            (with_credentials(6), denial.clone()),
            (with_credentials(7), denial),
            (padded_removal(longest), Some(reply(1, status::OK))),
        ] {
            assert_eq!(ask(&mut rig.dial().await, &sent).await, answer);
            assert!(is_served(&mut other).await);
        }
        assert_eq!(nfsd.seen.borrow().closed, 0);
    });
}

#[test]
fn nfsd_keeps_connections_that_show_no_file_handle() {
    run(async {
        let (rig, nfsd) = start(&Memory::default(), NFSD_CONNECTIONS).await;
        for client in &mut connect_many(&rig, 80).await {
            assert!(is_served(client).await);
        }
        assert_eq!(nfsd.seen.borrow().closed, 0);
    });
}

#[test]
fn change_keeps_its_name_until_it_ends_although_nfsd_has_closed_its_connection() {
    run(async {
        let memory = Memory::with(b"a");
        let removal = Request::Remove(b'a');
        let (rig, nfsd) = start(&memory, DEFAULT_CONNECTIONS).await;
        nfsd.is_slow.send_replace(true);
        let mut first = rig.dial().await;
        first.write_all(removal.call(1).bytes()).await.unwrap();
        nfsd.wait_until(|seen| seen.changes.contains_key(&1)).await;
        let mut others = connect_many(&rig, 79).await;
        let last = others.last_mut().unwrap();
        last.write_all(removal.call(2).bytes()).await.unwrap();
        let delays = nfsd.seen.borrow().delays;
        nfsd.wait_until(|seen| seen.delays >= delays + 2).await;
        assert!(!nfsd.seen.borrow().changes.contains_key(&2));

        nfsd.is_slow.send_replace(false);
        assert_eq!(Message::read(last).await.unwrap(), reply(2, NOENT));
        assert!(Message::read(&mut first).await.is_err());
        let next = memory.crashed().ledger();
        let is_done = |id| next.done_earlier(&removal.change(id)).is_some();
        assert_eq!([is_done(1), is_done(2)], [true, false]);
    });
}

#[test]
fn change_that_closes_every_connection_releases_its_name() {
    run(async {
        let rig = Rig::start(&Memory::with(b"a")).await;
        let removal = Request::Remove(b'a');
        let mut other = rig.connect().await;
        let mut ends = rig.connect().await;
        ends.call(&removal.call(1)).await.unwrap();
        drop(ends.nfsd);
        let second = removal.call(2);
        let close_all = async {
            while let Ok((connection, _)) = rig.nfsd.accept().await {
                drop(connection);
            }
        };
        tokio::select! {
            passed = other.call(&second) => assert_eq!(passed.as_ref(), Some(&second)),
            () = close_all => panic!("nfsd cannot accept a connection"),
        }
    });
}

#[test]
fn client_that_reads_no_reply_holds_neither_nfsd_nor_a_name() {
    const READS: u32 = 40;
    run(async {
        let rig = Rig::start(&Memory::with(b"a")).await;
        let removal = Request::Remove(b'a');
        let mut other = rig.connect().await;
        let mut deaf = rig.connect().await;
        for id in 0..READS {
            deaf.call(&lookup(id)).await.unwrap();
        }
        deaf.call(&removal.call(READS)).await.unwrap();
        let data = Writer(vec![0; 256 << 10]);
        for id in 0..=READS {
            let answer = Message::new_reply(id, status::OK, &[], 0, &data);
            deaf.nfsd.write_all(answer.bytes()).await.unwrap();
        }
        let second = removal.call(READS + 1);
        assert_eq!(other.call(&second).await, Some(second));
    });
}

#[test]
fn closed_connection_keeps_its_turns_while_nfsd_works_on_its_calls() {
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut other = rig.connect().await;
        let mut ends = rig.connect().await;
        ends.call(&lookup(1)).await.unwrap();
        assert_eq!(ask(&mut ends.client, &record(&[])).await, None);
        other.call(&lookup(1)).await.unwrap();
        assert!(ends.nfsd.peek(&mut [0]).now_or_never().is_none());

        let answer = reply(1, status::OK);
        ends.nfsd.write_all(answer.bytes()).await.unwrap();
        assert!(Message::read(&mut ends.nfsd).await.is_err());
    });
}

#[test]
fn one_address_leaves_connections_for_the_others() {
    let mut peers = Vec::new();
    let mut fill = |host: u8| {
        let peer = SocketAddr::from(([192, 0, 2, host], 700));
        let before = peers.len();
        for _ in 0..2 * MAX_CONNECTIONS {
            if has_room(&peers, peer.ip()) {
                peers.push(peer);
            }
        }
        peers.len() - before
    };
    assert_eq!([1, 2, 3, 4, 5, 6].map(&mut fill), [192, 16, 16, 16, 16, 0]);
}

#[test]
fn client_is_served_while_others_hold_all_shared_buffers() {
    run(async {
        let memory = Memory::with(b"a");
        let (rig, nfsd) = start(&memory, NFSD_CONNECTIONS).await;
        let mut clients = connect_many(&rig, 6).await;
        let (other, greedy) = clients.split_first_mut().unwrap();
        nfsd.is_slow.send_replace(true);
        // The first removal holds the name, and all others wait for it.
        for client in greedy {
            for id in 1..=64 {
                let removal = Request::Remove(b'a').call(id);
                client.write_all(removal.bytes()).await.unwrap();
            }
        }
        nfsd.wait_until(|seen| seen.renewals > 0).await;
        assert!(is_served(other).await);
    });
}
