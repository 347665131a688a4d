//! `cluster serve-nbd`.

mod disk;

use std::fmt::Write;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use clap::{ArgGroup, Args};
use cli_web::Certificate;
use client_admin::admin::SnapshotName;
use client_engine::crypt::VolumeKey;
use client_nbd::{Export, Listener};
use client_session::api::{Client, Error};
use proto_cluster::cluster::VolumeInfo;
use tokio::sync::oneshot;

use self::disk::{Served, Source};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::image::Interrupts;
use crate::keys::{self, LocalGateways, SecretArgs};
use crate::render;
use crate::volume::find;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("address").required(true)))]
pub(crate) struct ServeArgs {
    /// VOLUME@SNAPSHOT, which is served read-only while the volume stays in use, or a volume that
    /// is not exported
    name: String,
    /// Listen on this Unix socket, to which only this user may connect
    #[arg(long, value_name = "PATH", group = "address")]
    socket: Option<PathBuf>,
    /// Listen on this IP address and port, such as 10.0.0.8:10809, with TLS
    #[arg(long, value_name = "ADDR", group = "address", requires_all = ["tls_cert", "tls_key", "tls_client_ca"])]
    listen: Option<SocketAddr>,
    /// The server's PEM certificate chain
    #[arg(long, value_name = "FILE", conflicts_with = "socket")]
    tls_cert: Option<PathBuf>,
    /// The certificate's PEM private key
    #[arg(long, value_name = "FILE", conflicts_with = "socket")]
    tls_key: Option<PathBuf>,
    /// Admit only clients with a certificate from a CA in this PEM file
    #[arg(long, value_name = "FILE", conflicts_with = "socket")]
    tls_client_ca: Option<PathBuf>,
    /// Report the blocks that differ from this other snapshot of the volume as the context
    /// qemu:dirty-bitmap:SNAPSHOT
    #[arg(long, value_name = "SNAPSHOT")]
    changes_since: Option<String>,
    /// Refuse writes to a volume
    #[arg(long)]
    read_only: bool,
    /// Disable busy polling: less CPU time under light load, but higher latency
    #[arg(long, env = "MD99_NO_BUSY_POLL", value_parser = clap::builder::BoolishValueParser::new())]
    no_busy_poll: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

/// What the arguments name.
#[derive(Debug, PartialEq, Eq)]
struct Subject {
    volume: String,
    snapshot: Option<String>,
    /// The snapshot to compare with.
    old: Option<String>,
}

impl Subject {
    fn parse(name: &str, changes_since: Option<&str>) -> Outcome<Self> {
        if !name.contains('@') {
            if changes_since.is_some() {
                return Err(Failure::usage(format!(
                    "--changes-since compares two snapshots, and {name} is a volume"
                ))
                .next(format!(
                    "take a snapshot with `cluster create-snapshot {name}`, and serve that"
                )));
            }
            return Ok(Self {
                volume: name.into(),
                snapshot: None,
                old: None,
            });
        }
        let new: SnapshotName = name.parse().map_err(Failure::usage)?;
        let old = changes_since.map(|old| {
            if old.contains('@') {
                old.to_owned()
            } else {
                format!("{}@{old}", new.volume)
            }
        });
        let old = old
            .map(|old| old.parse::<SnapshotName>())
            .transpose()
            .map_err(Failure::usage)?;
        if let Some(old) = old.as_ref().filter(|old| old.volume != new.volume) {
            return Err(
                Failure::usage(format!("{old} and {new} belong to different volumes"))
                    .next("name two snapshots of one volume"),
            );
        }
        Ok(Self {
            volume: new.volume,
            snapshot: Some(new.name),
            old: old.map(|old| old.name),
        })
    }
}

pub(crate) async fn run(config: Option<&Path>, args: ServeArgs) -> Outcome {
    if args.no_busy_poll {
        proto_frame::runtime::busy_poll::forbid();
    }
    let subject = Subject::parse(&args.name, args.changes_since.as_deref())?;
    let cluster = Cluster::find(config)?;
    // A bad address must not disturb the volume. Early clients wait in the socket's backlog.
    let (listener, uri) = listen(&args).await?;
    let source = Box::pin(open(&cluster, &subject, &args.secret)).await?;
    let is_read_only = args.read_only || subject.snapshot.is_some();
    let export = Export {
        name: args.name.clone(),
        size_bytes: source.size(),
        is_read_only,
        dirty_bitmap: subject.old,
    };
    let (served, mut ended) = Served::new(export, source);
    let mut interrupts = Interrupts::catch()?;
    render::line(uri);
    let access = if is_read_only {
        "read-only"
    } else {
        "read-write"
    };
    render::aside(format!(
        "serving {} {access} until you press Ctrl-C",
        args.name
    ));
    let (stop, stopped) = oneshot::channel::<()>();
    let disk = served.clone();
    let mut serving = pin!(served.beside_volume(async move {
        tokio::select! {
            never = listener.serve(disk) => match never {},
            error = ended.recv() => error,
            _ = stopped => None,
        }
    }));
    let error = match interrupts
        .during(async { Ok(serving.as_mut().await) })
        .await
    {
        Ok(error) => error,
        // A signal is the normal way to stop.
        Err(_) => {
            drop(stop);
            serving.await
        }
    };
    let closed = served.close().await;
    Ok(error.map_or(closed, Err)?)
}

/// Also returns the URI for clients.
async fn listen(args: &ServeArgs) -> Outcome<(Listener, String)> {
    if let Some(path) = &args.socket {
        let failed = |error| {
            Failure::path(path, "cannot listen", error).next("choose another path with --socket")
        };
        let listener = Listener::unix(path).await.map_err(failed)?;
        return Ok((
            listener,
            unix_uri(&std::path::absolute(path).map_err(failed)?),
        ));
    }
    let (Some(address), Some(chain), Some(key), Some(client_ca)) = (
        args.listen,
        &args.tls_cert,
        &args.tls_key,
        &args.tls_client_ca,
    ) else {
        unreachable!("the parser requires --socket or all of these")
    };
    let tls = Certificate::load(chain, key)?.mutual_acceptor(client_ca)?;
    let (listener, address) = Listener::tcp(address, tls).await.map_err(|error| {
        Failure::new(format!("cannot listen on {address}: {error}"))
            .next("choose another address with --listen")
    })?;
    Ok((listener, format!("nbds://{address}")))
}

fn unix_uri(path: &Path) -> String {
    let mut uri = "nbd+unix:///?socket=".to_owned();
    for &byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
            uri.push(byte.into());
        } else {
            let _ = write!(uri, "%{byte:02X}");
        }
    }
    uri
}

/// Refuses what it can before it asks for a passphrase.
async fn open(cluster: &Cluster, subject: &Subject, secret: &SecretArgs) -> Outcome<Source> {
    let name = &subject.volume;
    let status = cluster.status(false).await?;
    let volume = find(&status, name)?;
    LocalGateways::find(cluster, name)
        .await
        .check_record(volume)?;
    let client = Client::from_config_file(&cluster.path).await?;
    if let Some(snapshot) = &subject.snapshot {
        let mut handle = client.open_snapshot_raw(name, snapshot).await?;
        let changes = subject
            .old
            .as_ref()
            .map(|old| handle.changes_since(old))
            .transpose()?;
        if let Some(key) = key(volume, secret).await? {
            handle = client.open_snapshot(name, snapshot, Some(key)).await?;
        }
        return Ok(Source::Snapshot { handle, changes });
    }
    if let Some(gateway) = volume.export.clone() {
        let error = Error::InUse {
            volume: name.clone(),
            gateway,
            exported: true,
        };
        return Err(
            Failure::from(error).next("unexport it, or serve a snapshot of it as VOLUME@SNAPSHOT")
        );
    }
    if volume.is_incomplete() {
        return Err(Failure::new(format!("volume {name} holds an unfinished import"))
            .of_kind(ErrorKind::WrongState)
            .next("let an import finish first, or copy the volume as it is with `cluster export-image --force`"));
    }
    Ok(Source::Volume(match key(volume, secret).await? {
        Some(key) => client.open_with_key(name, key).await?,
        None => client.open(name).await?,
    }))
}

/// A secret for a plain volume is refused, because its user expects the data to be encrypted.
async fn key(volume: &VolumeInfo, secret: &SecretArgs) -> Outcome<Option<Arc<VolumeKey>>> {
    if !volume.options.encryption.is_encrypted() && !secret.is_given() {
        return Ok(None);
    }
    Ok(Some(
        keys::open(&volume.name, &volume.options.encryption, secret)
            .await?
            .key,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_listed_only_between_snapshots_of_one_volume() {
        let expected = Subject {
            volume: "db".into(),
            snapshot: Some("b".into()),
            old: Some("a".into()),
        };
        for old in ["a", "db@a"] {
            assert_eq!(Subject::parse("db@b", Some(old)).unwrap(), expected);
        }
        for (name, old) in [("db", "a"), ("db@b", "web@a"), ("db@b", ""), ("db@", "a")] {
            assert_eq!(
                Subject::parse(name, Some(old)).unwrap_err().status(),
                2,
                "{name}, {old}"
            );
        }
    }
}
