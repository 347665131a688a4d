//! What is special about a remote gateway: it takes admins' calls over a connection that it opened,
//! and its portal admits only credentials that never leave this host.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use client_control::control::ControlClient;
use client_iscsi::iscsi::access::Policy;
use proto_cluster::cluster::*;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{GatewayConfig, GatewayError, RETRY};

/// The CHAP user names of initiators and of the target, and the files that hold their secrets.
const INITIATOR: (&str, &str) = ("md99-local", "portal-secret");
const TARGET: (&str, &str) = ("md99-local-target", "portal-target-secret");
/// Calls in progress. Further ones are not answered.
const MAX_CALLS: usize = 64;

/// The credentials for a remote gateway's portal, from its credential directory.
///
/// # Errors
/// If the gateway has never run, or this user may not read the directory.
pub fn portal_credentials(dir: &Path) -> io::Result<Chap> {
    let identity = |(user, file): (&str, &str)| {
        let secret = ChapSecret::new(proto_base::file::read_text(dir.join(file))?.trim_end())
            .map_err(io::Error::other)?;
        io::Result::Ok(ChapIdentity {
            user: user.into(),
            secret,
        })
    };
    Ok(Chap {
        initiator: identity(INITIATOR)?,
        target: Some(identity(TARGET)?),
    })
}

/// If the gateway is remote, lengthens its timeouts and returns the policy of its portal.
pub(super) fn prepare(config: &GatewayConfig) -> Result<Option<Policy>, GatewayError> {
    if !config.remote {
        return Ok(None);
    }
    let Some(dir) = config.tls.as_ref() else {
        return Ok(None);
    };
    client_engine::link::expect_pauses();
    let why = |error| {
        format!(
            "cannot keep the portal's secrets in {}: {error}",
            dir.display()
        )
    };
    portal_policy(dir)
        .map(Some)
        .map_err(|error| GatewayError::Config {
            field: "tls",
            why: why(error),
        })
}

/// The policy of all targets. The servers control raft, so its access lists cannot guard the
/// plaintext. Creates the secrets at the first start.
fn portal_policy(dir: &Path) -> io::Result<Policy> {
    for path in [INITIATOR, TARGET]
        .map(|(_, file)| dir.join(file))
        .iter()
        .filter(|path| !path.exists())
    {
        proto_base::file::replace(
            path,
            format!("{}\n", ChapSecret::generate().expose()).as_bytes(),
            0o600,
        )?;
    }
    let Chap { initiator, target } = portal_credentials(dir)?;
    let mutual_user = Some(TARGET.0.to_owned());
    let chap = Some(StoredChap {
        user: initiator.user,
        mutual_user,
        generated: true,
        sealed: String::new(),
    });
    let entries = vec![AccessEntry {
        initiator: ANY_INITIATOR.into(),
        chap,
        ..AccessEntry::default()
    }];
    let secrets = ChapSecrets {
        initiator: initiator.secret,
        mutual: target.map(|target| target.secret),
    };
    Ok(Policy::new(
        VolumeAccess {
            restricted: true,
            entries,
        },
        &BTreeMap::from([(String::new(), secrets)]),
    ))
}

/// Listens for calls at one member after another, registers there, and connects each call to the
/// gateway's own gRPC server at `listen`. Never returns.
pub(super) async fn take_calls(
    control: &ControlClient,
    name: &str,
    portal: SocketAddr,
    listen: SocketAddr,
) {
    let mut last_member = None;
    let mut last_error = String::new();
    let mut calls = JoinSet::new();
    loop {
        let served = async {
            control
                .new_request()
                .await
                .map_err(|error| error.to_string())?;
            // Returning to the same member leaves the metadata unchanged.
            let mut listening = control
                .listen(name, last_member.take())
                .await
                .map_err(|error| error.to_string())?;
            let control_addr = GatewayInfo::address_via(name, &listening.member);
            let info = GatewayInfo {
                name: name.to_owned(),
                control_addr,
                portal: portal.to_string(),
                nvme_portal: None,
            };
            control
                .register_gateway(info)
                .await
                .map_err(|error| error.to_string())?;
            last_member = Some(listening.member);
            while let Some(call) = listening
                .calls
                .message()
                .await
                .map_err(|status| proto_tls::tls::describe(&status))?
            {
                while calls.try_join_next().is_some() {}
                let member = listening.channel.clone();
                let name = name.to_owned();
                if calls.len() < MAX_CALLS {
                    calls.spawn(async move {
                        let local = TcpStream::connect(listen).await?;
                        local.set_nodelay(true)?;
                        proto_tls::tls::tunnel::answer(member, &name, &call.id, local).await
                    });
                }
            }
            Ok::<(), String>(())
        };
        if let Some(error) = served.await.err().filter(|error| *error != last_error) {
            tracing::info!(%error, "not reachable for admins at the moment");
            last_error = error;
        }
        tokio::time::sleep(RETRY).await;
    }
}
