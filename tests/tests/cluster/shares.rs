//! Shares in a cluster with two gateways. The tests play the share agents, and log in with md99's
//! own initiator. `tests/vm` has the real agent and the kernel's NFS server.

use std::time::Duration;

use bytes::Bytes;
use client::gateway::shares::{Connection, Mount, Order, ShareReport};
use client::nvme::initiator::{Ana, Controller, Error, Options};
use proto::cluster::{Chap, ChapSecret, Reason, ReasonCode, SHARE_HOST_PREFIX, ServedShare};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::snapshots::{refused, run, run_json};
use crate::support::*;

const CREATE: &str = "create-share media --size 64MiB --replicas 1 --floating-ip none --gateway gateway-1 --gateway gateway-2";
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// An agent ends after ten minutes.
const MAX_REPORTS: u32 = 6_000;
pub const FAULT: &str = "nfsdcld is not installed";
const SERVED: ServedShare = ServedShare {
    clients: 2,
    size_bytes: 50 << 20,
    used_bytes: 1 << 20,
};

/// The agent of a gateway with at most one share. Dropping it closes its socket.
pub struct Agent {
    orders: watch::Receiver<Vec<Order>>,
    report: watch::Sender<ShareReport>,
    _tasks: JoinSet<()>,
}

impl Agent {
    pub async fn start(cluster: &TestCluster, gateway: &str) -> Self {
        let dir = cluster.home(gateway).join("gateway.state");
        let (mut connection, mut sender) = Connection::open(&dir).await.unwrap();
        let (received, orders) = watch::channel(Vec::<Order>::new());
        let (report, current) = watch::channel(ShareReport::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok(orders) = connection.receive().await {
                received.send_replace(orders);
            }
        });
        let assigned = orders.clone();
        tasks.spawn(async move {
            for _ in 0..MAX_REPORTS {
                let reports: Vec<_> = assigned
                    .borrow()
                    .iter()
                    .map(|order| ShareReport {
                        volume: order.volume,
                        ..current.borrow().clone()
                    })
                    .collect();
                if sender.send(&reports).await.is_err() {
                    break;
                }
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        });
        Self {
            orders,
            report,
            _tasks: tasks,
        }
    }

    #[track_caller]
    fn wait_order(&self, what: &str, holds: impl Fn(&Order) -> bool) -> Order {
        wait_for(what, || {
            self.orders.borrow().first().cloned().filter(&holds)
        })
    }

    fn wait_grant(&self) -> Order {
        self.wait_order("a grant", |order| order.grant.is_some())
    }

    /// Announces a mount, and returns its login once the gateway admits it.
    pub fn announce(&self, name: &str, key: Option<ChapSecret>) -> Options {
        let order = self.wait_grant();
        let host_nqn = format!("{SHARE_HOST_PREFIX}{name}");
        let mount = Mount {
            epoch: order.grant.unwrap().epoch,
            host_nqn: host_nqn.clone(),
            key: key.as_ref().map(|key| key.expose().to_owned()),
            ..Mount::default()
        };
        self.report.send_modify(|report| report.mount = Some(mount));
        self.wait_order("the mount's admission", |order| {
            order
                .grant
                .as_ref()
                .is_some_and(|grant| grant.admitted.as_ref() == Some(&host_nqn))
        });
        Options {
            host_nqn,
            chap: key.map(|key| Chap::dhchap(key, None).unwrap()),
            keep_alive: WAIT_TIMEOUT,
            connect_timeout: WAIT_TIMEOUT,
            command_timeout: WAIT_TIMEOUT,
            ..Options::new(order.subsystem)
        }
    }

    fn edit_mount(&self, edit: impl FnOnce(&mut Mount)) {
        self.report
            .send_modify(|report| edit(report.mount.as_mut().unwrap()));
    }

    /// Has raft record any missing step, and then reports the share as served.
    pub fn serve(&self) {
        let step = self.wait_grant().missing_step();
        self.edit_mount(|mount| mount.step = step);
        self.wait_order("the recorded step", |order| order.missing_step().is_none());
        self.edit_mount(|mount| {
            mount.step = None;
            mount.served = Some(SERVED);
        });
    }

    pub fn become_unready(&self) {
        self.report.send_replace(ShareReport {
            host_fault: Some(Reason::new(ReasonCode::ShareHostUnready, FAULT)),
            ..ShareReport::default()
        });
    }

    async fn connect(&self, login: &Options) -> Result<Controller, Error> {
        let portal = self.wait_order("an order", |_| true).portal;
        Controller::connect(portal, login).await
    }

    async fn attach(&self, login: &Options) -> Controller {
        let controller = self.connect(login).await.unwrap();
        let optimized = controller.wait_for(|namespace| namespace.ana == Ana::Optimized);
        timeout(WAIT_TIMEOUT, optimized).await.unwrap().unwrap();
        controller
    }

    async fn assert_refused(&self, login: &Options) {
        let outcome = self.connect(login).await.map(drop);
        assert!(
            matches!(outcome, Err(Error::Refused(_))),
            "{}: {outcome:?}",
            login.host_nqn
        );
    }
}

async fn cluster_with_agents() -> (TestCluster, Agent, Agent) {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let first = Agent::start(&cluster, "gateway-1").await;
    let second = Agent::start(&cluster, "gateway-2").await;
    (cluster, first, second)
}

/// Runs a command that must succeed, and that may wait for what the agents do `meanwhile`.
async fn run_during<T>(cluster: &TestCluster, line: &str, meanwhile: impl Future<Output = T>) -> T {
    said_during(cluster, line, meanwhile).await.1
}

/// Also returns the command's standard error.
async fn said_during<T>(
    cluster: &TestCluster,
    line: &str,
    meanwhile: impl Future<Output = T>,
) -> (String, T) {
    let command = cluster.command(&line.split(' ').collect::<Vec<_>>());
    let running = tokio::task::spawn_blocking(move || {
        let ended = output(command);
        assert!(ended.status.success(), "{}", stderr(&ended));
        stderr(&ended)
    });
    let value = meanwhile.await;
    (running.await.unwrap(), value)
}

pub fn listed(cluster: &TestCluster) -> Value {
    run_json(cluster, "list-shares")["shares"][0].clone()
}

#[track_caller]
fn wait_state(cluster: &TestCluster, state: &str) -> Value {
    wait_until(state, || {
        let share = listed(cluster);
        if share["state"] == state {
            Ok(share)
        } else {
            Err(share.to_string())
        }
    })
}

fn block(fill: u8) -> Bytes {
    vec![fill; 4096].into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_share_is_created_shown_and_deleted_by_commands_that_may_be_repeated() {
    let (cluster, first, _second) = cluster_with_agents().await;
    let create = CREATE.replace(
        "--gateway gateway-2",
        "--no-ha --allow 10.0.0.0/24 --if-not-exists",
    );
    run_during(&cluster, &create, async {
        first.announce("mount", None);
        first.edit_mount(|mount| mount.clients = vec![[10, 0, 0, 7].into()]);
        first.serve();
    })
    .await;
    let existing = create.replace("--size 64MiB --replicas 1", "--existing");
    for line in [&create, &existing] {
        assert_eq!(run_json(&cluster, line)["created"], false);
        for (other, words) in [
            (
                line.replace("10.0.0.0", "10.0.1.0"),
                "with other parameters",
            ),
            (format!("{line} --trust-root"), "root squashed, not"),
            (line.replace(" --no-ha", ""), "only one gateway"),
        ] {
            refused(&cluster, &other, "already-exists", words);
        }
    }
    refused(
        &cluster,
        &create.replace("64MiB", "128MiB"),
        "already-exists",
        "the size is",
    );

    says(
        &run(&cluster, "show-share media"),
        &["served", "10.0.0.0/24", "mount -t nfs4"],
    );
    let mut shown = listed(&cluster);
    shown["stale"] = json!(false);
    assert_eq!(run_json(&cluster, "show-share media"), shown);

    refused(
        &cluster,
        "delete-share media --yes --if-exists",
        "in-use",
        "NFS client 10.0.0.7",
    );
    first.report.send_replace(ShareReport::default());
    wait_for("the clients to leave", || {
        listed(&cluster)["clients"].is_null().then_some(())
    });
    let delete = "delete-share media --yes --if-exists";
    assert_eq!(run_json(&cluster, delete)["deleted"], "media");
    assert_eq!(run_json(&cluster, delete)["absent"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_announced_mount_writes_and_never_after_a_swap_there_and_back() {
    let (cluster, first, second) = cluster_with_agents().await;
    // With a partner, the command would wait for that host's report.
    let create = CREATE.replace("--gateway gateway-2", "--no-ha");
    let (said, stale) = said_during(&cluster, &create, async {
        assert!(first.wait_grant().options.is_blank);
        let login = first.announce("stale", None);
        first.serve();
        login
    })
    .await;
    says(
        &said,
        &["root is squashed", "set-share media --trust-root on"],
    );
    run(&cluster, "export-volume media --ha");
    let mount = first.attach(&stale).await;
    second.assert_refused(&stale).await;
    for host_nqn in [
        format!("{SHARE_HOST_PREFIX}other"),
        "nqn.2026-01.example:host".to_owned(),
    ] {
        first
            .assert_refused(&Options {
                host_nqn,
                ..stale.clone()
            })
            .await;
    }

    // The first agent goes on reporting its mount, as if it could not unmount.
    run_during(&cluster, "export-volume media --gateway gateway-2", async {
        first.wait_order("the end of the grant", |order| order.grant.is_none());
        mount
            .write(0, block(1), true)
            .await
            .expect("a stopping server may still write");
        let login = second.announce("there", None);
        let there = second.attach(&login).await;
        assert_eq!(there.read(0, 1).await.unwrap()[0], 1);
        there.write(0, block(2), true).await.unwrap();
        second.serve();
    })
    .await;
    let login = run_during(&cluster, "export-volume media --gateway gateway-1", async {
        second.wait_order("the end of the grant", |order| order.grant.is_none());
        second.report.send_replace(ShareReport::default());
        first.wait_grant();
        wait_state(&cluster, "starting");
        first.assert_refused(&stale).await;
        assert!(mount.write(0, block(3), true).await.is_err());
        let login = first.announce("back", Some(ChapSecret::generate_dhchap()));
        first.serve();
        login
    })
    .await;
    first.assert_refused(&stale).await;
    let keyless = Options {
        chap: None,
        ..login.clone()
    };
    assert_eq!(
        first.connect(&keyless).await.map(drop),
        Err(Error::KeyRequired)
    );
    let back = first.attach(&login).await;
    assert_eq!(back.read(0, 1).await.unwrap()[0], 2);

    // A new mount also ends an earlier one of the same session.
    first.announce("restarted", None);
    assert!(back.write(0, block(4), true).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_is_created_and_served_only_on_a_ready_host() {
    let (cluster, first, second) = cluster_with_agents().await;
    let refusal =
        |line: &str, status: i32| cluster.fails(&line.split(' ').collect::<Vec<_>>(), status);
    for network in ["192.0.2.0/33", "192.0.2", "192.0.2.7/24", "everyone"] {
        for verb in [CREATE, "set-share media"] {
            says(
                &refusal(&format!("{verb} --allow {network}"), 2),
                &[network],
            );
        }
    }
    first.become_unready();
    second.become_unready();
    says(&refusal(CREATE, 1), &["gateway-1", FAULT]);
    wait_for("the failed share's volume to go", || {
        (run_json(&cluster, "list-volumes")["volumes"] == json!([])).then_some(())
    });
    assert_eq!(listed(&cluster), Value::Null);

    first.report.send_replace(ShareReport::default());
    run_during(&cluster, CREATE, async {
        first.announce("first", None);
        first
            .edit_mount(|mount| mount.clients = vec![[192, 0, 2, 7].into(), [192, 0, 2, 8].into()]);
        wait_state(&cluster, "starting");
        first.serve();
    })
    .await;
    second.report.send_replace(ShareReport::default());
    run(&cluster, "set-share media --allow 192.0.2.0/24");
    first.wait_order("the new network", |order| {
        order.options.admits([192, 0, 2, 7].into())
    });
    let share = listed(&cluster);
    assert_eq!(share["state"], "served");
    assert_eq!(share["allow"], json!(["192.0.2.0/24"]));
    assert_eq!(share["clients"], SERVED.clients);
    run(&cluster, "set-share media --allow-read-only 192.0.2.8");
    let may_write =
        |order: &Order| [7, 8].map(|it| order.options.may_write([192, 0, 2, it].into()));
    first.wait_order("the read-only host", |it| may_write(it) == [true, false]);
    run(&cluster, "set-share media --read-only");
    first.wait_order("the read-only share", |it| may_write(it) == [false, false]);
    says(
        &refusal("delete-volume media --yes", 1),
        &["in use by NFS client 192.0.2.7, NFS client 192.0.2.8"],
    );

    first.become_unready();
    says(&wait_state(&cluster, "not-served").to_string(), &[FAULT]);
    second.announce("second", None);
    second.serve();
    let share = wait_state(&cluster, "served");
    assert_eq!(share["owner"], "gateway-2");
    assert_eq!(share["partner"], "gateway-1");

    drop(second);
    wait_for("the share to lose its server", || {
        (listed(&cluster)["state"] != "served").then_some(())
    });
}

#[test]
fn one_refusal_names_every_missing_requirement() {
    let cluster = TestCluster::one_node(&[]);
    run(
        &cluster,
        "create-volume old --size 64MiB --replicas 1 --no-export",
    );
    for share in ["home --size 64MiB --replicas 1", "old --existing"] {
        let line = format!("create-share {share} --floating-ip 192.0.2.60/24");
        let said = cluster.fails(&line.split(' ').collect::<Vec<_>>(), 1);
        says(
            &said,
            &[
                "second gateway",
                "cluster join",
                "--no-ha",
                "cluster set-portal",
                "nfs-server",
            ],
        );
        assert!(!said.contains(" --ha"), "{said}");
        let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
        command.arg("--json");
        let document: serde_json::Value = serde_json::from_slice(&output(command).stdout).unwrap();
        assert!(document["error"]["step"].is_object(), "{document}");
    }
}
