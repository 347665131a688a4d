//! Hands one message to a webhook or a program. An error never contains a URL, or anything that the
//! receiver wrote.

use std::error::Error;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt;

use super::message::{Message, Request};

/// A receiver that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(10);

fn innermost(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn explain(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("the receiver did not answer within {} s", TIMEOUT.as_secs());
    }
    format!("the request failed: {}", innermost(&error.without_url()))
}

pub(super) async fn post(url: &str, request: Request) -> Result<(), String> {
    let url = reqwest::Url::parse(url).map_err(|error| format!("the URL is invalid: {error}"))?;
    // A redirect would pass the message to a host that the admin did not choose.
    let mut builder = reqwest::Client::builder()
        .timeout(TIMEOUT)
        .redirect(reqwest::redirect::Policy::none());
    if url.scheme() == "http" {
        // Plain HTTP must also work on a host without CA certificates.
        builder = builder.tls_certs_only(Vec::<reqwest::Certificate>::new());
    }
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        builder = builder.no_proxy();
    }
    // Reading the host's CA certificates must not delay raft, which shares this thread.
    let client = tokio::task::spawn_blocking(move || builder.build())
        .await
        .map_err(|error| error.to_string())?;
    let mut post = client
        .map_err(explain)?
        .post(url)
        .header("user-agent", concat!("md99/", env!("CARGO_PKG_VERSION")));
    for (name, value) in request.headers {
        post = post.header(name, value);
    }
    let status = post
        .body(request.body)
        .send()
        .await
        .map_err(explain)?
        .status();
    if status.is_success() {
        Ok(())
    } else {
        Err(format!("the receiver answered with HTTP status {status}"))
    }
}

/// Runs the program that `file` names, without a shell and without arguments. An error leaves this
/// host, so it names only `file`.
pub(super) async fn run_program(file: &Path, message: &Message<'_>) -> Result<(), String> {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || proto_base::file::read_text(path)).await;
    let program = read.map_err(|error| error.to_string())?;
    let program = program.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let program = program.trim_end_matches('\n');
    let mut command = tokio::process::Command::new(program);
    let program = format!("the program that {} names", file.display());
    let mut child = command
        .env("MD99_KIND", message.kind.word())
        .env("MD99_HEALTH", message.health().to_string())
        .env("MD99_TITLE", message.title())
        .env("MD99_TEXT", message.text())
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| format!("the daemon cannot run {program}: {error}"))?;
    let input = format!("{}\n", message.json());
    let feed_and_wait = async {
        if let Some(mut stdin) = child.stdin.take() {
            // A program that uses only the environment may exit without reading.
            _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait().await
    };
    let ended = tokio::time::timeout(TIMEOUT, feed_and_wait).await;
    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program} ended with {status}")),
        Ok(Err(error)) => Err(format!("cannot wait for {program}: {error}")),
        Err(_) => {
            if let Some(group) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                _ = kill_process_group(group, Signal::KILL);
            }
            Err(format!(
                "{program} did not finish within {} s",
                TIMEOUT.as_secs()
            ))
        }
    }
}
