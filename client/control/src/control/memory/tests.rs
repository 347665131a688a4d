use std::fs;

use proto_base::id::NodeId;
use proto_cluster::cluster::{Member, Role};
use uuid::Uuid;

use super::*;
use crate::control::{ControlClient, ControlConfig};

const OURS: ClusterId = ClusterId(Uuid::from_u128(1));
const OTHER: ClusterId = ClusterId(Uuid::from_u128(2));

fn addrs(hosts: &str) -> Vec<String> {
    hosts.chars().map(|host| format!("{host}:1")).collect()
}

/// Each letter of `hosts` is a member.
fn view(id: ClusterId, revision: u64, hosts: &str) -> ClusterView {
    let member = |(id, control_addr)| Member {
        id: NodeId(id),
        name: format!("node-{id}"),
        role: Role::Node,
        control_addr,
        data_addr: String::new(),
    };
    ClusterView {
        id,
        revision,
        members: (1..).zip(addrs(hosts)).map(member).collect(),
        ..ClusterView::default()
    }
}

async fn teach(memory: &MemberMemory, view: &ClusterView) {
    memory.learn(view);
    let write = memory.0.as_ref().unwrap().state().write.take();
    if let Some(write) = write {
        write.await.unwrap();
    }
}

fn recalled(memory: &MemberMemory) -> Vec<String> {
    memory.recall().map_or(Vec::new(), |it| it.members)
}

/// The memory of a new command, whose cluster file and cache are in `dir`.
fn command(dir: &Path) -> MemberMemory {
    let cache = Some(dir.join("cache/md99/list.json"));
    let (home, lists) = find_lists(&dir.join("cluster.toml"), &Tls::default(), cache);
    MemberMemory::new(Some(home), Some(OURS), lists)
}

#[tokio::test]
async fn only_current_views_of_the_own_cluster_are_remembered() {
    let dir = tempfile::tempdir().unwrap();
    let memory = command(dir.path());
    teach(&memory, &view(OURS, 5, "abc")).await;
    let stale = ClusterView {
        stale: true,
        ..view(OURS, 6, "x")
    };
    let unformed = view(ClusterId::default(), 7, "x");
    for ignored in [stale, unformed, view(OTHER, 8, "x"), view(OURS, 4, "x")] {
        teach(&memory, &ignored).await;
        assert_eq!(recalled(&command(dir.path())), addrs("abc"));
    }
    teach(&memory, &view(OURS, 6, "bcd")).await;
    assert_eq!(recalled(&command(dir.path())), addrs("bcd"));
}

#[tokio::test]
async fn command_starts_from_the_newest_list_of_its_cluster_on_the_host() {
    let dir = tempfile::tempdir().unwrap();
    teach(&command(dir.path()), &view(OURS, 1, "a")).await;
    for (name, key, view) in [
        ("node", "dir", view(OURS, 9, "de")),
        ("gateway", "state", view(OURS, 5, "b")),
        ("witness", "dir", view(OTHER, 99, "x")),
    ] {
        let state = dir.path().join(name);
        fs::create_dir(&state).unwrap();
        fs::write(state.with_extension("toml"), format!("{key} = {state:?}")).unwrap();
        teach(&MemberMemory::of_member(&state), &view).await;
    }
    let found = command(dir.path()).recall().unwrap();
    assert_eq!((found.members, found.older), (addrs("de"), addrs("ab")));
}

#[tokio::test]
async fn damaged_list_is_ignored_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let list = |members| format!(r#"{{"cluster": "{OURS}", "revision": 9, "members": {members}}}"#);
    let file = dir.path().join("cluster.members.json");
    fs::write(&file, list(r#"["a:1"]"#)).unwrap();
    assert_eq!(recalled(&command(dir.path())), addrs("a"));
    for damaged in [String::new(), "\0\0".into(), list("[]"), list(r#"["a"]"#)] {
        fs::write(&file, damaged).unwrap();
        let memory = command(dir.path());
        assert!(memory.recall().is_none());
        teach(&memory, &view(OURS, 1, "b")).await;
        assert_eq!(recalled(&command(dir.path())), addrs("b"));
    }
}

#[tokio::test]
async fn command_that_cannot_write_beside_its_file_uses_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    teach(&command(dir.path()), &view(OURS, 1, "a")).await;
    // Unlike a mode, this also stops root.
    fs::create_dir(dir.path().join("cluster.members.new")).unwrap();
    teach(&command(dir.path()), &view(OURS, 2, "b")).await;
    let found = command(dir.path()).recall().unwrap();
    assert_eq!((found.members, found.older), (addrs("b"), addrs("a")));
}

#[tokio::test]
async fn failed_write_is_repeated_at_the_next_view() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let gateway = || MemberMemory::of_gateway(&state, Some(OURS), &addrs("a"));
    let running = gateway();
    teach(&running, &view(OURS, 1, "ab")).await;
    assert!(gateway().recall().is_none());
    fs::create_dir(&state).unwrap();
    teach(&running, &view(OURS, 2, "ab")).await;
    assert_eq!(recalled(&gateway()), addrs("ab"));
}

#[tokio::test]
async fn gateway_drops_its_list_when_it_is_pointed_at_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = |cluster, hosts| MemberMemory::of_gateway(dir.path(), cluster, &addrs(hosts));
    teach(&gateway(None, "a"), &view(OURS, 1, "ab")).await;
    assert_eq!(recalled(&gateway(None, "a")), addrs("ab"));
    assert_eq!(recalled(&gateway(Some(OURS), "x")), addrs("ab"));
    assert!(gateway(None, "x").recall().is_none());
    assert!(gateway(Some(OTHER), "a").recall().is_none());
}

#[tokio::test]
async fn client_starts_at_a_member_keeps_the_configured_addresses_and_refuses_other_clusters() {
    let dir = tempfile::tempdir().unwrap();
    teach(&command(dir.path()), &view(OURS, 1, "def")).await;
    let client =
        |hosts| ControlClient::remembering(ControlConfig::new(addrs(hosts)), command(dir.path()));
    let replaced = client("abc");
    assert_eq!(replaced.members(), addrs("daebfc"));
    assert!(addrs("def").contains(&replaced.next_member()));
    assert!(!replaced.saw_view(&view(OTHER, 9, "x")));
    assert_eq!(client("ae").next_member(), "e:1");
}
