//! `cluster serve-nbd`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use clap::{ArgGroup, Args};
use cli_images::image::Interrupts;
use cli_images::nbd::{Scratch, Served, SourceArgs};
use cli_web::Certificate;
use client_nbd::{Disk, Listener};
use tokio::sync::oneshot;

use crate::failure::{Failure, Outcome};
use crate::render;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("address").required(true)))]
pub(crate) struct ServeArgs {
    /// VOLUME@SNAPSHOT, which is served read-only while the volume stays in use, a backup as
    /// REPOSITORY/VOLUME@ID, or a volume that is not exported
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
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "from")]
    changes_since: Option<String>,
    /// Refuse writes to a volume
    #[arg(long)]
    read_only: bool,
    /// Accept writes to a snapshot or a backup, and keep them in a temporary file until the server
    /// stops
    #[arg(long, conflicts_with_all = ["read_only", "changes_since"])]
    scratch: bool,
    /// Disable busy polling: less CPU time under light load, but higher latency
    #[arg(long, env = "MD99_NO_BUSY_POLL", value_parser = clap::builder::BoolishValueParser::new())]
    no_busy_poll: bool,
    #[command(flatten)]
    source: SourceArgs,
}

pub(crate) async fn run(config: Option<&Path>, args: ServeArgs) -> Outcome {
    if args.no_busy_poll {
        proto_frame::runtime::busy_poll::forbid();
    }
    let origin = args
        .source
        .origin(config, &args.name, args.changes_since.as_deref())?;
    if args.scratch {
        origin.refuse_volume("--scratch")?;
    }
    // A bad address must not disturb the volume. Early clients wait in the socket's backlog.
    let (listener, uri) = listen(&args).await?;
    let opened = Box::pin(args.source.open(&origin)).await?;
    let mut export = opened.source.export(&args.name);
    export.is_read_only |= args.read_only;
    export.dirty_bitmap = origin.changes_since();
    let access = if args.scratch {
        "with temporary writes"
    } else if export.is_read_only {
        "read-only"
    } else {
        "read-write"
    };
    let (served, mut ended) = Served::new(export, opened.source);
    let mut disk: Arc<dyn Disk> = served.clone();
    if args.scratch {
        disk = Arc::new(Scratch::over(disk)?);
    }
    let mut interrupts = Interrupts::catch()?;
    served.hold().await;
    render::line(uri);
    render::aside(format!(
        "serving {} {access} until you press Ctrl-C",
        opened.name
    ));
    let (stop, stopped) = oneshot::channel::<()>();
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
