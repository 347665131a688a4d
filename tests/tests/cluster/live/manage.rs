//! Changes a cluster from the dashboard, with only the keyboard and through a reverse proxy.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

use bytes::Bytes;
use client::initiator::Options;
use serde_json::{Value, json};

use super::browser::Browser;
use super::dashboard::dashboard;
use crate::support::*;

const SUB_PATH: &str = "/storage/md99/";
const MAX_PROXY_CONNECTIONS: usize = 100_000;
/// WebDriver's codes for two keys.
const ENTER: &str = "\u{E007}";
const ESCAPE: &str = "\u{E00C}";
const HOSTILE: &str = "<img src=x onerror=document.body.remove()>";

/// Serves `upstream` under [`SUB_PATH`], and nothing else. Returns the URL.
fn reverse_proxy(upstream: &str) -> String {
    let (listener, port) = taken_port();
    let upstream = upstream.trim_end_matches('/').to_owned();
    std::thread::spawn(move || {
        for client in listener.incoming().take(MAX_PROXY_CONNECTIONS).flatten() {
            let upstream = upstream.clone();
            std::thread::spawn(move || forward_one_request(client, &upstream));
        }
    });
    format!("http://127.0.0.1:{port}{SUB_PATH}")
}

fn forward_one_request(mut client: TcpStream, upstream: &str) -> io::Result<()> {
    let mut request = BufReader::new(client.try_clone()?);
    let mut line = String::new();
    request.read_line(&mut line)?;
    let Some((method, rest)) = line.split_once(SUB_PATH) else {
        return client.write_all(
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
        );
    };
    let mut server = TcpStream::connect(upstream)?;
    let mut to_server = server.try_clone()?;
    let headers = request
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|header| !header.is_empty());
    let kept = headers.filter(|header| !header.to_lowercase().starts_with("connection:"));
    let head = kept.fold(
        format!("{method}/{rest}connection: close\r\n"),
        |head, header| head + &header + "\r\n",
    );
    write!(to_server, "{head}\r\n")?;
    std::thread::spawn(move || io::copy(&mut request, &mut to_server));
    io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Both)
}

pub(super) struct Page {
    pub browser: Browser,
    pub url: String,
}

impl Page {
    pub fn open(&self, route: &str, wanted: &str) {
        self.browser.open(&format!("{}#/{route}", self.url));
        self.shows("main", wanted);
    }

    pub fn shows(&self, selector: &str, text: &str) {
        self.browser
            .wait(&format!("text({selector:?}).includes({})", json!(text)));
    }

    /// Presses a button, fills in its form and submits it.
    pub fn submit(&self, button: &str, fields: &[(&str, &str)]) {
        self.browser.type_into(button, ENTER);
        for (name, text) in fields {
            self.browser
                .type_into(&format!("dialog [name={name}]"), text);
        }
        self.browser.type_into("dialog .primary", ENTER);
    }

    fn wait_closed(&self) {
        self.browser.wait("all('dialog').length === 0");
    }

    pub fn act(&self, label: &str, fields: &[(&str, &str)]) {
        self.submit(&button(label), fields);
        self.wait_closed();
    }

    /// Waits for the open form's error, and closes the form.
    pub fn is_refused(&self, cause: &str) {
        self.shows("dialog [role=alert]", cause);
        self.browser.type_into("dialog input", ESCAPE);
        self.wait_closed();
    }

    pub fn log_in(&self, secret: &str) {
        self.submit("#log-in", &[("token", secret)]);
        self.wait_closed();
    }

    pub fn assert_no_buttons(&self) {
        assert_eq!(self.browser.evaluate("text('main button')"), Ok(json!("")));
    }
}

pub fn button(label: &str) -> String {
    format!("main button[aria-label='{label}']")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_manages_volumes_and_drains_a_node_while_a_viewer_only_looks() {
    if !have("chromedriver") {
        return;
    }
    let cluster = TestCluster::three_nodes(&["--tls"]);
    let [admin, viewer] =
        ["admin", "viewer"].map(|role| cluster.ok(&["create-api-token", role, "--role", role]));
    let (_server, address) = dashboard(&cluster, &[]);
    let page = Page {
        browser: Browser::start(),
        url: reverse_proxy(&address),
    };

    page.open("volumes", "There are no volumes");
    page.assert_no_buttons();
    page.log_in(admin.trim());
    page.submit(
        &button("Create volume"),
        &[("name", "tank"), ("size_bytes", "16 cubits")],
    );
    page.is_refused("is not a size");
    page.act(
        "Create volume",
        &[
            ("name", "tank"),
            ("size_bytes", "16M"),
            ("replicas", "2"),
            ("stripes", "1"),
        ],
    );
    page.shows("[aria-label=Connect]", "cluster connect-volume tank");
    page.act(
        "Allow initiator",
        &[("initiator", "*"), ("networks", "127.0.0.0/8")],
    );
    page.shows("[aria-label='Access list']", "127.0.0.0/8");
    snapshot_and_roll_back(&cluster, &page).await;
    change_settings(&cluster, &page);
    clone_and_delete(&cluster, &page);
    drain(&cluster, &page);

    page.browser
        .evaluate("window.isBeforeReload = true")
        .unwrap();
    page.browser.type_into("#log-out", ENTER);
    page.browser.wait("window.isBeforeReload === undefined");
    page.log_in(viewer.trim());
    for (route, wanted) in [
        ("volumes/tank", "before-rollback"),
        ("jobs", "Drain of"),
        ("nodes/node-1", "pool-1"),
    ] {
        page.open(route, wanted);
        page.assert_no_buttons();
    }
    cluster.ok(&["revoke-api-token", "viewer"]);
    page.browser.wait("all('#log-in').length === 1");
    assert_eq!(page.browser.errors(), Vec::<Value>::new());
}

async fn snapshot_and_roll_back(cluster: &TestCluster, page: &Page) {
    let portal = cluster.portal("gateway-1");
    let options = Options::new(client::iscsi::iqn("tank"));
    let [old, new] = [1, 2].map(|byte| Bytes::from(vec![byte; 4096]));
    let session = wait_login(portal, &options).await;
    session.write(0, old.clone(), true).await.unwrap();
    page.act("Take snapshot", &[("name", "first")]);
    page.browser.wait("all('.timeline i').length === 1");
    session.write(0, new, true).await.unwrap();

    page.browser.type_into(&button("Roll back to first"), ENTER);
    page.browser.type_into("dialog input[name=confirm]", "tan");
    assert_eq!(
        page.browser.evaluate("all('dialog .primary')[0].disabled"),
        Ok(json!(true))
    );
    page.browser
        .type_into("dialog input[name=confirm]", &format!("k{ENTER}"));
    page.is_refused("is logged in");
    session.logout().await.unwrap();
    page.browser
        .wait("all('[aria-label=Initiators] .iqn').length === 0");
    page.act("Roll back to first", &[("confirm", "tank")]);
    page.browser.wait("all('.timeline i').length === 2");
    let session = wait_login(portal, &options).await;
    assert_eq!(session.read(0, 8).await.unwrap(), old);
    session.logout().await.unwrap();
}

fn change_settings(cluster: &TestCluster, page: &Page) {
    page.act("Edit limits", &[("iops", "5000")]);
    page.shows("[aria-label=Limits]", "5,000 IOPS");
    page.act("Resize", &[("size_bytes", "32MiB")]);
    page.shows(".summary", "32 MiB");

    page.act("Revoke *", &[("confirm", "tank")]);
    page.shows("[aria-label='Access list']", "No initiator may log in");

    page.act("Add schedule", &[("every_ms", "1h"), ("keep_daily", "7")]);
    page.shows("[aria-label=Snapshots]", "7 daily");
    page.shows("[aria-label=Snapshots] td", "Scheduled");
    page.act("Remove schedule", &[]);
    page.shows("main button", "Add schedule");

    cluster.ok(&["set-volume", "tank", "--label", &format!("note={HOSTILE}")]);
    page.shows(".labels", HOSTILE);
    page.act("Edit labels", &[("labels", "\nteam=db\n")]);
    page.shows(".labels", "team=db");
    assert!(
        cluster
            .ok(&["list-volumes", "--label", &format!("note={HOSTILE}")])
            .contains("tank")
    );
}

fn clone_and_delete(cluster: &TestCluster, page: &Page) {
    page.act("Clone first", &[("name", "copy")]);
    page.shows("main h1", "copy");
    page.shows("main button", "Edit limits");
    page.act("Flatten", &[]);
    // The button goes when the job ends, and the next button then takes its element.
    page.browser
        .wait(&format!("all({:?}).length === 0", button("Flatten")));
    page.act("Rename", &[("name", "fast")]);
    page.shows("main h1", "fast");
    page.act("Edit export", &[("protocol", "NVMe")]);
    page.shows("[aria-label=Connect]", "nqn.");

    page.open("volumes", "fast");
    for name in ["fast", "tank"].iter() {
        page.browser
            .type_into(&button(&format!("Select {name}")), ENTER);
    }
    page.act("Label selected", &[("labels", "tier=gold")]);
    assert_eq!(
        cluster
            .ok(&["list-volumes", "--label", "tier=gold"])
            .lines()
            .count(),
        3
    );
    page.open("volumes/fast", "tier=gold");
    page.act("Delete volume", &[("confirm", "fast")]);
    cluster.fails(&["show-volume", "fast"], 1);

    page.open("tokens", "viewer");
    page.act(
        "Create token",
        &[
            ("name", "ci"),
            ("role", "Provisioner"),
            ("quota_bytes", "1G"),
        ],
    );
    page.shows("#messages", "cannot be shown again");
    page.act("Revoke ci", &[("confirm", "ci")]);
    assert!(
        cluster
            .fails(&["set-api-token", "ci", "--no-quota"], 1)
            .contains("ci"),
        "a token without volumes is forgotten"
    );
}

fn drain(cluster: &TestCluster, page: &Page) {
    page.open("volumes/tank", "In sync");
    let node = page
        .browser
        .evaluate("all('.layout tbody th a')[0].textContent")
        .unwrap();
    let node = node.as_str().unwrap();
    page.open(&format!("nodes/{node}"), "pool-1");
    page.act("Begin maintenance", &[]);
    page.shows("main h1", "Maintenance");
    page.act("End maintenance", &[]);
    page.act("Drain", &[("confirm", node)]);
    page.shows("[aria-label=Jobs]", "Done");
    page.shows("[aria-label=Volumes]", "No volume depends on it");
    page.shows("main h1", "Drained");
    cluster.wait_in_sync("tank");
}
