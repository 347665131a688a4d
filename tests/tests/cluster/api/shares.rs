//! The settings of shares. The volumes stay unexported, so they need no NFS server.

use super::*;

#[test]
fn provisioner_manages_only_its_own_share() {
    let cluster = TestCluster::one_node(&[]);
    let server = Server::start(&cluster);
    let owner = server.token(&cluster, "owner", &["--role", "provisioner"]);
    let stranger = server.token(&cluster, "stranger", &["--role", "provisioner"]);
    let admin = server.token(&cluster, "admin", &["--role", "admin"]);
    let request = json!({
        "name": "media", "size_bytes": 64 << 20, "replicas": 1, "stripes": 1, "export": false,
        "share": {"allow": ["127.0.1.9/24"]},
    });
    for (status, field, value) in [
        (409, "protocol", json!("iscsi")),
        (409, "share", json!({"allow": ["127.0.1.0/33"]})),
        (403, "share", json!({"floating_ip": "127.0.0.50/8"})),
    ] {
        let mut refused = request.clone();
        refused[field] = value;
        owner.expect(status, "POST", "/volumes", refused);
    }
    let created = owner.expect(201, "POST", "/volumes", request.clone());
    assert_eq!(created["protocol"], "nvme");
    assert_eq!(created["share"]["state"], "stopped");
    assert_eq!(created["share"]["allow"], json!(["127.0.1.0/24"]));

    let change = json!({"allow": ["127.0.2.7"], "revoke": ["127.0.1.0/24"]});
    owner.expect(200, "PATCH", "/volumes/media/share", change);
    owner.expect(200, "POST", "/volumes", request);
    assert_eq!(
        owner.get("/shares")["items"][0]["share"]["allow"],
        json!(["127.0.2.7/32"])
    );
    let change = json!({"allow_read_only": ["127.0.3.0/24"], "read_only": true, "any_port": true});
    let share = &owner.expect(200, "PATCH", "/volumes/media/share", change)["share"];
    assert_eq!(share["allow"], json!(["127.0.2.7/32", "127.0.3.0/24"]));
    assert_eq!(share["allow_read_only"], json!(["127.0.3.0/24"]));
    let switches = ["read_only", "any_port", "manage_gids"].map(|key| share[key].clone());
    assert_eq!(switches, [true, true, false]);
    assert_eq!(stranger.get("/shares")["items"], json!([]));

    let problem = owner.expect(409, "PUT", "/volumes/media/access/*", json!({}));
    says(&problem.to_string(), &["is a share"]);

    admin.expect(204, "DELETE", "/volumes/media/share", Value::Null);
    assert!(owner.get("/volumes/media")["share"].is_null());
    assert_eq!(owner.get("/shares")["items"], json!([]));
}
