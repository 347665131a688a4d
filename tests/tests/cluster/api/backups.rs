//! Backups through the API, with a directory as the repository.

use std::time::{Duration, Instant};

use super::*;

/// Waits for the end of a job, and returns it.
fn ended(client: &Client, job: &Value) -> Value {
    let (path, deadline) = (format!("/jobs/{}", job["id"].as_str().unwrap()), Instant::now() + WAIT_TIMEOUT);
    loop {
        let job = client.get(&path);
        if job["state"] != "running" && job["state"] != "waiting" {
            return job;
        }
        assert!(Instant::now() < deadline, "{job}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[track_caller]
fn run(client: &Client, method: &str, path: &str, body: Value) {
    let job = ended(client, &client.expect(202, method, path, body));
    assert_eq!(job["state"], "done", "{method} {path}: {job}");
}

#[test]
fn a_volume_is_backed_up_restored_and_switched_through_the_api() {
    let cluster = TestCluster::one_node(&["--tls"]);
    let file = |name: &str| cluster.dir().with_file_name(name).to_str().unwrap().to_owned();
    let contents: Vec<u8> = (0..2_u32 << 20).map(|at| (at % 251) as u8).collect();
    std::fs::write(file("db.img"), &contents).unwrap();
    std::fs::write(file("key"), [7; 32]).unwrap();
    cluster.ok(&["import-image", &file("db.img"), "db", "--replicas", "1", "--stripes", "1"]);
    cluster.ok(&["add-repository", "offsite", &file("repository"), "--key-file", &file("key")]);
    let server = Server::start(&cluster);
    let [admin, viewer] = ["admin", "viewer"].map(|role| server.token(&cluster, role, &["--role", role]));

    run(&admin, "POST", "/volumes/db/backups", json!({"repository": "offsite"}));
    let first = viewer.get("/repositories/offsite/backups?volume=db")["items"][0].clone();
    assert_eq!(viewer.get("/volumes/db/backups")["repositories"][0]["last_id"], first["id"]);
    let backup = format!("/repositories/offsite/backups/{}", first["name"].as_str().unwrap());
    run(&admin, "POST", &format!("{backup}/verify"), json!({}));
    for (name, live) in [("copy", false), ("live", true)] {
        run(&admin, "POST", &format!("{backup}/restore"), json!({"name": name, "live": live}));
        cluster.ok(&["export-image", name, &file(name)]);
        assert!(std::fs::read(file(name)).unwrap() == contents, "{name} differs");
    }
    let drill: Value = serde_json::from_str(&cluster.ok(&["drill", "restore", "--json"])).unwrap();
    assert!(drill["passed"] == true && drill["first_read_ms"].is_u64() && drill["backup"] == first["name"], "{drill}");
    assert!(!cluster.ok(&["list-volumes"]).contains("md99-drill"));

    let schedule = json!({"every_ms": 3_600_000, "keep_last": 1, "backup_to": "offsite", "backup_limit": 1 << 30});
    admin.expect(200, "PUT", "/volumes/db/schedule", schedule);
    assert_eq!(viewer.get("/volumes/db/schedule")["backup_to"], "offsite");
    admin.expect(409, "DELETE", "/repositories/offsite", Value::Null);
    run(&admin, "POST", "/volumes/db/demote", json!({}));
    assert_eq!(viewer.get("/standbys")["items"][0]["volume"], "db");
    admin.expect(409, "PUT", "/volumes/db/export", json!({}));
    let promoted = admin.expect(200, "POST", "/volumes/db/promote", json!({}));
    assert_eq!((&promoted["lost_after_unix_ms"], &promoted["has_schedule"]), (&Value::Null, &json!(true)));
    run(&admin, "DELETE", &backup, Value::Null);
    admin.expect(404, "POST", &format!("{backup}/verify"), json!({}));
}
