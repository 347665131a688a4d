use bytes::Bytes;
use client::initiator::{Options, Session};
use serde_json::json;

use super::Running;
use super::browser::{Browser, http};
use crate::support::*;

/// A gateway stores initiator names in lower case.
const HOSTILE: &str = "iqn.2026-01.example:\"><img src=x onerror=document.body.remove()><b>&amp;";

/// Starts a dashboard on a free port, and returns its address with a trailing slash.
pub fn dashboard(cluster: &TestCluster, args: &[&str]) -> (Running, String) {
    Running::server(
        cluster.command(&[&["dashboard", "--listen", "127.0.0.1:0"], args].concat()),
        "://",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_follows_a_failure_a_resync_and_the_loss_of_quorum() {
    if !have("chromedriver") {
        return;
    }
    let cluster = TestCluster::up(&["--tls", "--pools", "2"]);
    cluster.ok(&[
        "create-volume",
        "tank",
        "--size",
        "64MiB",
        "--stripes",
        "2",
        "--iops-limit",
        "5000",
    ]);
    cluster.ok(&["allow-initiator", "tank", "*"]);
    cluster.ok(&[
        "set-volume",
        "tank",
        "--label=kubernetes.io/namespace=shop",
        "--label=kubernetes.io/claim=db",
    ]);
    let options = Options {
        initiator: HOSTILE.to_owned(),
        ..Options::new(client::iscsi::iqn("tank"))
    };
    let session = Session::connect(cluster.portal("gateway-1"), &options)
        .await
        .unwrap();
    let browser = Browser::start();
    log_in_over_tls(&cluster, &browser);

    let (server, address) = dashboard(&cluster, &[]);
    let open = |page: &str| browser.open(&format!("http://{address}#/{page}"));
    let health = |health: &str| browser.wait(&format!("text('#health h1') === '{health}'"));
    let replicas = |state: &str, count| {
        browser.wait(&format!(
            "all('.replica[data-state={state}]').length === {count}"
        ))
    };
    open("initiators");
    browser.wait(&format!("text('.iqn') === {}", json!(HOSTILE)));
    assert_eq!(
        browser.evaluate("all('main img, main b').length"),
        Ok(json!(0))
    );
    for (page, wanted) in [
        ("volumes", "shop/db"),
        ("volumes/tank", "5,000 IOPS"),
        ("nodes/node-1", "pool-2"),
        ("events", "tank"),
        ("network", "Up"),
        ("pools", "node-3"),
    ] {
        open(page);
        browser.wait(&format!("text('main td').includes('{wanted}')"));
    }
    browser.type_into("input[type=search]", "node-2/");
    browser.wait("all('tbody tr').length === 2");
    browser.click("nav a");
    health("Healthy");
    replicas("in-sync", 6);

    cluster.kill("node-2");
    browser.wait("all('.tile[data-name=node-2]:not([data-state=up])').length === 1");
    health("Degraded");
    replicas("missing", 2);
    browser.wait("text('.findings').includes('systemctl start md99-node')");

    // The limit holds the resync until the page has shown it.
    for lba in (0..131_072).step_by(2048) {
        session
            .write(lba, Bytes::from(vec![7; 4096]), false)
            .await
            .unwrap();
    }
    browser.wait("all('.line.write[d*=L]').length > 0");
    cluster.ok(&["set-volume", "tank", "--resync-limit", "1MiB"]);
    cluster.start("node-2");
    browser.wait("/tank.*Resync.*node-2.*%/.test(text('[aria-label=Rebuilds]'))");
    cluster.ok(&["set-volume", "tank", "--resync-limit", "none"]);
    replicas("in-sync", 6);
    health("Healthy");
    browser.wait("all('[aria-label=Rebuilds]').length === 0");

    for member in ["node-2", "witness-1", "witness-2"] {
        cluster.kill(member);
    }
    health("No quorum");
    browser.wait("text('#notice').includes('Stale data: the cluster has no quorum')");
    browser.wait("text('.tile[data-state=unreachable] .name') === 'node-2|witness-1|witness-2'");
    replicas("missing", 2);

    drop(server);
    browser.wait("text('#notice').includes('server has not answered')");
    assert_eq!(browser.errors(), Vec::<serde_json::Value>::new());
}

/// A node's identity serves as the web server's certificate.
fn log_in_over_tls(cluster: &TestCluster, browser: &Browser) {
    let paths = ["state/tls/identity.crt", "state/tls/identity.key", "token"]
        .map(|name| cluster.home("node-1").join(name));
    let [certificate, key, token] = paths.each_ref().map(|path| path.to_str().unwrap());
    let (_server, address) = dashboard(
        cluster,
        &[
            "--tls-cert",
            certificate,
            "--tls-key",
            key,
            "--token-file",
            token,
        ],
    );
    browser.open(&format!("https://{address}"));
    let log_in = |token: &str| {
        browser.type_into("#token", token);
        browser.click(".login button");
    };
    log_in("not-the-right-token");
    browser.wait("all('[role=alert]:not([hidden])').length === 1");
    log_in(std::fs::read_to_string(token).unwrap().trim());
    browser.wait("text('main').includes('tank')");
    browser.click("form[action=logout] button");
    browser.wait("all('#token').length === 1");
}

#[test]
fn the_server_checks_the_host_the_token_and_the_method() {
    let cluster = TestCluster::empty();
    let (_silent_member, port) = taken_port();
    std::fs::create_dir(cluster.dir()).unwrap();
    let file = format!(
        "name = 'dev'\nid = '{}'\nmembers = ['127.0.0.1:{port}']",
        uuid::Uuid::new_v4()
    );
    std::fs::write(cluster.home("cluster.toml"), file).unwrap();
    let token_file = cluster.home("token");
    let (_server, address) = dashboard(
        &cluster,
        &[
            "--token-file",
            token_file.to_str().unwrap(),
            "--allow-host",
            "san.example",
        ],
    );
    let bearer = format!(
        "Bearer {}",
        std::fs::read_to_string(&token_file).unwrap().trim()
    );
    let get = |path: &str, host: &str, authorization: &str| {
        let request = http().get(format!("http://{address}{path}"));
        request
            .header("host", host)
            .header("authorization", authorization)
            .call()
            .unwrap()
    };

    for path in ["api/snapshot", "api/history"] {
        assert_eq!(get(path, "localhost", "Bearer wrong").status(), 401);
        assert_eq!(get(path, "san.example:8099", &bearer).status(), 200);
        let post = http()
            .post(format!("http://{address}{path}"))
            .header("authorization", &bearer);
        assert_eq!(post.send_empty().unwrap().status(), 405);
    }
    for path in ["", "app.js", "api/snapshot", "missing"] {
        assert_eq!(get(path, "other.example", &bearer).status(), 403, "{path}");
    }
    let mut answer = get("api/snapshot", "localhost", &bearer);
    assert!(
        answer.headers()["content-security-policy"]
            .to_str()
            .unwrap()
            .contains("default-src 'none'")
    );
    assert!(
        answer
            .body_mut()
            .read_to_string()
            .unwrap()
            .contains(r#""health":"UNKNOWN""#),
        "it runs without the cluster"
    );

    assert!(
        cluster
            .fails(&["dashboard", "--listen", address.trim_end_matches('/')], 1)
            .contains("--listen")
    );
    assert!(
        cluster
            .fails(&["dashboard", "--listen", "8099"], 2)
            .contains("such as 127.0.0.1:8099")
    );
    let not_pem = token_file.to_str().unwrap();
    let args = [
        "dashboard",
        "--listen",
        "127.0.0.1:0",
        "--tls-cert",
        not_pem,
        "--tls-key",
        not_pem,
    ];
    assert!(
        cluster
            .fails(&args, 1)
            .contains("cannot read a PEM certificate")
    );
}
