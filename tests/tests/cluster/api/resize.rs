//! A resize as a job.

use super::*;
use crate::resize::moves::add_spare_pool;

#[test]
fn waiting_resize_holds_its_room_until_it_is_cancelled() {
    let cluster = TestCluster::one_node(&["--pool-size", "32MiB"]);
    let server = Server::start(&cluster);
    let client = server.token(&cluster, "ci", &["--role", "provisioner"]);
    let volume = |name: &str, mib: u64| json!({"name": name, "size_bytes": mib << 20, "replicas": 1, "stripes": 1, "export": false});
    for name in ["first", "second"] {
        client.expect(201, "POST", "/volumes", volume(name, 16));
    }
    add_spare_pool(&cluster, "node-1", "64MiB");
    // No replica moves without a gateway.
    cluster.kill("gateway-1");
    let size = || json!({"size_bytes": 40 << 20});
    let plan = client.expect(200, "POST", "/volumes/first/resize/dry-run", size());
    assert_eq!(plan["moves"][0]["to"], "node-1/spare");
    let job = client.expect(202, "POST", "/volumes/first/resize", size());
    assert_eq!(job["id"], "resize:first");

    let (_, problem) = client.send("POST", "/volumes/second/resize", &size().to_string());
    assert_eq!(
        problem["step"],
        json!({"action": "widen", "volume": "second", "largest_bytes": 24 << 20})
    );
    let (_, problem) = client.send("POST", "/volumes", &volume("third", 32).to_string());
    assert_eq!(problem["code"], "no-space");

    cluster.ok(&["cancel-job", "resize:first"]);
    client.expect(202, "POST", "/volumes/second/resize", size());
    cluster.start("gateway-1");
    wait_for("the job's end", || {
        (client.get("/jobs/resize:second")["state"] == "done").then_some(())
    });
    assert_eq!(client.get("/volumes/first")["size_bytes"], 16 << 20);
    assert_eq!(client.get("/volumes/second")["size_bytes"], 40 << 20);
}
