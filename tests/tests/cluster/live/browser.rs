//! Drives headless Chromium through chromedriver's WebDriver protocol.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Running;
use crate::support::{WAIT_TIMEOUT, free_ports};

/// An HTTP client that uses no proxy, follows no redirect, and returns every status as a response.
pub fn http() -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false);
    config.timeout_global(Some(WAIT_TIMEOUT)).build().into()
}

pub struct Browser {
    /// The URL of the WebDriver session.
    url: String,
    _driver: Running,
    _home: tempfile::TempDir,
}

impl Browser {
    pub fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new("chromedriver");
        // chromedriver's own choice of a port may be taken for IPv4.
        let port = free_ports(1);
        command
            .arg(format!("--port={port}"))
            .env("HOME", home.path())
            .env("TMPDIR", home.path());
        let (driver, _) = Running::server(command, "started successfully");
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--window-size=1360,900",
        ];
        // Chromium's sandbox refuses to run as root.
        args.extend(
            rustix::process::geteuid()
                .is_root()
                .then_some("--no-sandbox"),
        );
        let wanted = json!({
            "acceptInsecureCerts": true, "goog:chromeOptions": { "args": args }, "goog:loggingPrefs": { "browser": "SEVERE" },
        });
        let mut browser = Self {
            url: format!("http://127.0.0.1:{port}/session"),
            _driver: driver,
            _home: home,
        };
        let session = browser
            .post("", json!({ "capabilities": { "alwaysMatch": wanted } }))
            .unwrap();
        browser.url += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    fn post(&self, path: &str, body: Value) -> Result<Value, String> {
        let mut response = http()
            .post(format!("{}{path}", self.url))
            .send(body.to_string())
            .unwrap();
        let mut answer: Value =
            serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap();
        if response.status().is_success() {
            Ok(answer["value"].take())
        } else {
            Err(answer["value"]["message"].to_string())
        }
    }

    pub fn open(&self, url: &str) {
        self.post("/url", json!({ "url": url })).unwrap();
    }

    /// The value of a JavaScript expression, in which `all(selector)` lists elements and
    /// `text(selector)` joins their text.
    pub fn evaluate(&self, expression: &str) -> Result<Value, String> {
        let script = format!(
            "const all = (selector) => [...document.querySelectorAll(selector)];
             const text = (selector) => all(selector).map((element) => element.textContent).join('|');
             return {expression};"
        );
        self.post("/execute/sync", json!({ "script": script, "args": [] }))
    }

    /// Waits until an expression is true. It may fail in the meantime, while a page loads.
    pub fn wait(&self, expression: &str) {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let value = self.evaluate(expression);
            if value == Ok(json!(true)) {
                return;
            }
            assert!(
                Instant::now() < until,
                "{expression} is {value:?}: {:?}",
                self.evaluate("document.body.innerText")
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn click(&self, selector: &str) {
        self.act(selector, "click", json!({}));
    }

    pub fn type_into(&self, selector: &str, text: &str) {
        self.act(selector, "value", json!({ "text": text }));
    }

    fn act(&self, selector: &str, action: &str, body: Value) {
        self.wait(&format!("all({selector:?}).length > 0"));
        let found = self
            .post(
                "/element",
                json!({ "using": "css selector", "value": selector }),
            )
            .unwrap();
        let id = found
            .as_object()
            .and_then(|found| found.values().next()?.as_str())
            .unwrap();
        self.post(&format!("/element/{id}/{action}"), body).unwrap();
    }

    /// The exceptions and policy violations since the last call. Failed requests are left out.
    pub fn errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({ "type": "browser" })).unwrap();
        log.as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["source"] != "network")
            .cloned()
            .collect()
    }
}
