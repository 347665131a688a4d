//! Creates and changes a share from the dashboard. The test plays the share agent.

use serde_json::{Value, json};

use super::browser::Browser;
use super::dashboard::dashboard;
use super::manage::{Page, button};
use crate::shares::{Agent, FAULT, listed};
use crate::support::*;

/// The key that toggles a checkbox.
const SPACE: &str = " ";
const CARD: &str = "[aria-label=Share]";
const EDIT: &str = "Edit networks of media";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_creates_a_share_and_the_page_follows_its_server() {
    if !have("chromedriver") {
        return;
    }
    let cluster = TestCluster::one_node(&["--tls"]);
    let agent = Agent::start(&cluster, "gateway-1").await;
    let token = cluster.ok(&["create-api-token", "admin", "--role", "admin"]);
    let (_server, address) = dashboard(&cluster, &[]);
    let page = Page {
        browser: Browser::start(),
        url: format!("http://{address}"),
    };
    page.open("shares", "There are no shares");
    page.assert_no_buttons();
    page.log_in(token.trim());

    page.act(
        "Create share",
        &[
            ("name", "media"),
            ("size_bytes", "64M"),
            ("floating_ip", "none"),
            ("replicas", "1"),
            ("ha", SPACE),
        ],
    );
    page.shows(CARD, "no client may mount it");
    page.shows(CARD, "Starting");
    agent.announce("first", None);
    agent.serve();

    page.open("shares", "Mount command");
    for text in [
        "Served",
        "gateway-1",
        "mount -t nfs4 -o port=",
        ":/ /mnt/media",
        "of 50 MiB",
    ] {
        page.shows("main td", text);
    }
    page.submit(&button(EDIT), &[("allow", "192.0.2.0/33")]);
    page.is_refused("192.0.2.0/33");
    page.act(EDIT, &[("allow", "192.0.2.0/24"), ("trust_root", SPACE)]);
    assert_eq!(listed(&cluster)["allow"], json!(["192.0.2.0/24"]));

    agent.become_unready();
    page.shows("main td", "Not served");
    page.browser.wait("!text('main td').includes('of 50 MiB')");
    page.open("volumes/media", "Trusted");
    page.shows(CARD, FAULT);
    assert_eq!(page.browser.errors(), Vec::<Value>::new());
}
