//! The REST API. `tests/api/check` adds schemathesis and a generated client.

mod backups;
mod behaviour;
mod keys;
mod manual;
mod outage;
mod resize;
mod roles;
mod shares;
mod tenants;

use serde_json::{Value, json};
use ureq::http::Request;

use crate::live::Running;
use crate::live::browser::http;
use crate::live::dashboard::dashboard;
use crate::support::*;

/// A running dashboard.
struct Server {
    address: String,
    _process: Running,
}

/// A client of one server.
struct Client {
    url: String,
    secret: Option<String>,
}

impl Server {
    fn start(cluster: &TestCluster) -> Self {
        let (process, address) = dashboard(cluster, &[]);
        Self {
            address,
            _process: process,
        }
    }

    fn client(&self, secret: Option<&str>) -> Client {
        Client {
            url: format!("http://{}api/v1", self.address),
            secret: secret.map(str::to_owned),
        }
    }

    /// A client with a new token. `args` go to `create-api-token`.
    fn token(&self, cluster: &TestCluster, name: &str, args: &[&str]) -> Client {
        self.client(Some(
            cluster
                .ok(&[&["create-api-token", name], args].concat())
                .trim(),
        ))
    }
}

impl Client {
    fn request(&self, method: &str, path: &str) -> ureq::http::request::Builder {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url));
        self.secret.iter().fold(request, |request, secret| {
            request.header("authorization", format!("Bearer {secret}"))
        })
    }

    /// Returns the status and the body. Every error must be a complete problem document.
    fn send(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        let request = self.request(method, path);
        let sent = match method {
            "GET" | "DELETE" => http().run(request.body(()).unwrap()),
            _ => http().run(request.body(body).unwrap()),
        };
        let mut response = sent.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        if response
            .headers()
            .get("content-type")
            .is_some_and(|kind| kind == "application/octet-stream")
        {
            return (response.status().as_u16(), Value::Null);
        }
        let status = response.status().as_u16();
        let text = response.body_mut().read_to_string().unwrap();
        let answer = if text.is_empty() {
            Value::Null
        } else {
            serde_json::from_str(&text).expect(&text)
        };
        if status >= 400 {
            assert_eq!(
                response.headers()["content-type"],
                "application/problem+json",
                "{method} {path}"
            );
            assert_eq!(answer["status"], json!(status));
            assert!(
                ["code", "detail", "next"]
                    .iter()
                    .all(|key| answer[key].as_str().is_some_and(|it| !it.is_empty()))
            );
        }
        (status, answer)
    }

    #[track_caller]
    fn expect(&self, status: u16, method: &str, path: &str, body: Value) -> Value {
        let (found, answer) = self.send(method, path, &body.to_string());
        assert_eq!(found, status, "{method} {path} {body}: {answer}");
        answer
    }

    #[track_caller]
    fn get(&self, path: &str) -> Value {
        self.expect(200, "GET", path, Value::Null)
    }
}
