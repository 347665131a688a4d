//! Hosts learn the current members from the cluster, and remember them.

use super::*;

const SHOW_FILES: &str = "cat /etc/md99/*.toml";
const READ_KEPT_VOLUME: &str = "io kept 127.0.0.1 -c 'read -P 5 0 1M'";

impl Site {
    /// Joins the client with a gateway and an admin identity, and writes to a volume there.
    fn add_client(&self, token: &str, replicas: u8) {
        self.ok(
            "client",
            &format!(
                "cluster join {token} --gateway --no-vote
                 cluster create-volume kept --size 4M --replicas {replicas} --gateway client
                 admit kept
                 io kept 127.0.0.1 -c 'write -P 5 0 1M' -c flush"
            ),
        );
    }

    /// The server `new` takes the place of `old`, which is then switched off.
    fn replace(&self, old: &str, new: &str) {
        let token = &tokens(&self.ok(old, "cluster create-token --admin"))[0];
        self.ok(
            new,
            &format!(
                "cluster join {token} --pool /run/pool --gateway
                 cluster replace-node {old} {new}
                 cluster remove-node {old}"
            ),
        );
        self.power_off(old, &[NODE, GATEWAY]);
        self.wait(new, &format!("cluster remove-gateway {old}-gw"));
    }

    /// The gateway restarts without its node, so it must find another member by itself.
    fn work_without_own_node(&self, server: &str) {
        self.kill(server, NODE);
        self.restart_gateway(server);
        self.work_on(server, &[server]);
    }

    /// Fails each server's node, and then each whole server.
    fn fail_each(&self, servers: [&str; 3]) {
        for failed in servers {
            let others = || servers.into_iter().filter(|other| *other != failed);
            self.work_without_own_node(failed);
            self.start(failed, NODE);
            self.wait_redundant(failed);

            self.power_off(failed, &[NODE, GATEWAY]);
            for other in others() {
                self.work_on(other, &[failed, &format!("{failed}-gw")]);
            }
            self.power_on(failed, &[NODE, GATEWAY]);
            self.wait_redundant(failed);
        }
    }
}

#[test]
fn first_server_works_while_its_own_node_is_down() {
    let Some(site) = Site::boot(3) else { return };
    site.found(&["server2", "server3"], "");
    let files = site.ok("server1", SHOW_FILES);
    assert!(!files.contains("10.0.0.2"), "{files}");
    site.wait_redundant("server2");
    // One list is damaged, and the commands cannot replace it.
    site.ok(
        "server1",
        "echo damaged >/etc/md99/cluster.members.json; mkdir /etc/md99/cluster.members.new",
    );
    site.work_without_own_node("server1");
    assert_eq!(site.ok("server1", SHOW_FILES), files);

    // Without any daemon's list, the commands still have their own.
    site.ok("server1", "rm /var/lib/md99/*/members.json");
    site.wait_down("server1", &["server1"]);
}

#[test]
fn client_follows_a_replaced_server_and_ignores_the_new_cluster_at_its_address() {
    let Some(site) = Site::boot(2) else { return };
    site.add_client(&site.found(&[], ""), 1);
    let files = site.ok("client", SHOW_FILES);
    site.replace("server1", "server2");
    site.set_links("server1", "up");
    site.ok(
        "server1",
        "rm -r /etc/md99/* /var/lib/md99/* /run/pool
         cluster init --name other --pool /run/other",
    );

    site.restart_gateway("client");
    site.wait("client", READ_KEPT_VOLUME);
    site.wait_down("client", &[]);
    says(&site.ok("client", "cluster list-nodes"), &["server2"]);
    // This command asks every address that it knows.
    site.ok("client", "cluster recover-cluster");
    assert_eq!(site.ok("client", SHOW_FILES), files);
}

#[test]
#[ignore = "part of the long test `network`"]
fn every_server_works_while_any_is_down_before_and_after_all_were_replaced() {
    let Some(site) = Site::boot(6) else { return };
    let first = ["server1", "server2", "server3"];
    let second = ["server4", "server5", "server6"];
    site.add_client(&site.found(&first[1..], ""), 3);
    site.wait_redundant("server2");
    site.fail_each(first);

    for (old, new) in first.into_iter().zip(second) {
        site.replace(old, new);
        site.wait_redundant(new);
    }
    // The client has run no command since it joined, and its files name only servers that are gone.
    site.restart_gateway("client");
    site.wait_down("client", &[]);
    site.fail_each(second);
    site.ok("client", READ_KEPT_VOLUME);
    // It fails until the last server has been resynced.
    site.wait("client", "cluster verify-volume kept");
}
