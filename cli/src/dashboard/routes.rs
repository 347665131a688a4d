//! The dashboard's URLs, and the checks and headers that all of them share.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{DefaultBodyLimit, Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Form, Router};
use bytes::Bytes;
use serde::Deserialize;

use super::feed::Feed;
use super::{Hosts, Login};
use crate::live::Watch;

const MAX_BODY_BYTES: usize = 4096;
const LOGIN_PAGE: &str = include_str!("web/login.html");

macro_rules! files {
    ($($media_type:literal: $($name:literal),+;)+) => {
        &[$($((concat!("/", $name), $media_type, include_str!(concat!("web/", $name)))),+),+]
    };
}

/// The path, media type and contents of each file. They hold no data about the cluster, so they need no login.
const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "style.css";
    "text/javascript; charset=utf-8":
        "activity.js", "app.js", "dom.js", "format.js", "nodes.js", "overview.js", "plots.js", "volumes.js", "widgets.js";
};

/// Trusted Types make the browser refuse to parse any string as markup, should a script ever try.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

struct Server {
    feed: Arc<Feed>,
    hosts: Hosts,
    login: Option<Login>,
}

type Shared = State<Arc<Server>>;

impl Server {
    fn admits(&self, headers: &HeaderMap) -> bool {
        self.login.as_ref().is_none_or(|login| login.admits(headers, Instant::now()))
    }

    /// Answers with the cluster's data if the request is admitted.
    fn data(&self, headers: &HeaderMap, json: impl FnOnce(&Feed) -> Bytes) -> Response {
        if !self.admits(headers) {
            let advice = "log in, or send the token as `Authorization: Bearer TOKEN`\n";
            return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], advice).into_response();
        }
        // The page offers to log out if it sees this header.
        let login = self.login.as_ref().map(|_| [("md99-login", "1")]);
        ([(header::CONTENT_TYPE, "application/json")], login, json(&self.feed)).into_response()
    }
}

pub(crate) fn app(watch: Arc<Watch>, hosts: Hosts, login: Option<Login>) -> Router {
    let server = Arc::new(Server { feed: Feed::start(watch), hosts, login });
    let files = FILES.iter().fold(Router::new(), |router, &(path, media_type, contents)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, media_type)], contents) }))
    });
    files
        .route("/", get(page))
        .route("/api/snapshot", get(snapshot))
        .route("/api/history", get(history))
        .route("/login", get(page).post(log_in))
        .route("/logout", post(log_out))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(server.clone(), guard))
        .with_state(server)
}

async fn guard(State(server): Shared, request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let mut response = match host.is_some_and(|host| server.hosts.accepts(host)) {
        true => next.run(request).await,
        false => {
            let advice =
                "the Host header names another server; to add a name, start the dashboard with --allow-host NAME\n";
            (StatusCode::FORBIDDEN, advice).into_response()
        }
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn page(State(server): Shared, headers: HeaderMap) -> Html<&'static str> {
    Html(if server.admits(&headers) { include_str!("web/index.html") } else { LOGIN_PAGE })
}

async fn snapshot(State(server): Shared, headers: HeaderMap) -> Response {
    server.data(&headers, Feed::snapshot)
}

#[derive(Deserialize)]
struct HistoryQuery {
    #[serde(default)]
    volume: String,
}

async fn history(State(server): Shared, headers: HeaderMap, Query(query): Query<HistoryQuery>) -> Response {
    server.data(&headers, |feed| feed.history(&query.volume))
}

#[derive(Deserialize)]
struct LoginForm {
    token: String,
}

async fn log_in(State(server): Shared, Form(form): Form<LoginForm>) -> Response {
    match server.login.as_ref().map(|login| login.log_in(&form.token, Instant::now())) {
        Some(None) => {
            tracing::warn!("refused a login with a wrong token");
            (StatusCode::FORBIDDEN, Html(LOGIN_PAGE.replace(" hidden>", ">"))).into_response()
        }
        cookie => to_first_page(cookie.flatten()),
    }
}

async fn log_out(State(server): Shared, headers: HeaderMap) -> Response {
    to_first_page(server.login.as_ref().map(|login| login.log_out(&headers)))
}

fn to_first_page(cookie: Option<String>) -> Response {
    (cookie.map(|cookie| [(header::SET_COOKIE, cookie)]), Redirect::to("./")).into_response()
}
