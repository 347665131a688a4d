//! Follows the metadata. One task streams views from one member, and moves to the next member when
//! the stream ends, goes silent, reports that it may be stale, or lags behind other members'
//! responses.

use std::sync::Arc;
use std::time::Duration;

use proto_cluster::cluster::ClusterView;
use proto_grpc::abridged::{ABRIDGE_HEADER, complete_view};
use proto_grpc::pb;
use proto_grpc::pb::control_client::ControlClient as ControlStub;
use tokio::sync::watch;
use tonic::metadata::MetadataValue;

use super::client::{MAX_MESSAGE, Reply};
use super::{ControlClient, ControlError};

/// Delay before trying the next member.
const NEXT_MEMBER_AFTER: Duration = Duration::from_millis(200);
/// How long a member may stay silent while others are known to be ahead of it. A member that
/// receives from the leader but cannot send to it stops getting commands without noticing.
const LAG: Duration = Duration::from_secs(2);

/// The newest view. Revisions never decrease, whichever member sends them.
#[derive(Clone)]
pub struct ViewReceiver(watch::Receiver<Option<Arc<ClusterView>>>);

impl ViewReceiver {
    /// The newest view, marked as seen.
    pub fn borrow_and_update(&mut self) -> Arc<ClusterView> {
        self.0
            .borrow_and_update()
            .clone()
            .expect("handed out with a first view")
    }
    /// The newest view.
    pub fn borrow(&self) -> Arc<ClusterView> {
        self.0
            .borrow()
            .clone()
            .expect("handed out with a first view")
    }
    /// Waits for a view that has not been seen yet. Cancellation safe.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The task lives as long as a receiver does, unless the runtime ends.
            std::future::pending::<()>().await;
        }
    }
}

impl ControlClient {
    /// Follows the metadata from now on. Returns once the first view is here.
    ///
    /// # Errors
    /// [`ControlError::NoAnswer`] when no member sends one within the client's deadline.
    pub fn watch(&self) -> Reply<'_, ViewReceiver> {
        Box::pin(async move {
            // Finds a member that answers, or says why none does.
            self.new_request().await?;
            let (sender, mut receiver) = watch::channel(None);
            let client = self.clone();
            tokio::spawn(async move {
                // A process that follows the metadata may run for years.
                tokio::select! {
                    () = follow(client.clone(), sender) => {}
                    () = client.tls().keep_renewed(|| client.members()) => {}
                }
            });
            let deadline = self.deadline();
            let came = tokio::time::timeout(deadline, receiver.wait_for(Option::is_some))
                .await
                .is_ok();
            if !came {
                return Err(ControlError::NoAnswer {
                    tried: self.members().join(", "),
                    waited_ms: deadline.as_millis() as u64,
                    last: "no member sent the metadata".into(),
                    in_doubt: false,
                });
            }
            Ok(ViewReceiver(receiver))
        })
    }
}

async fn follow(client: ControlClient, sender: watch::Sender<Option<Arc<ClusterView>>>) {
    loop {
        let addr = client.next_member();
        tokio::select! {
            () = sender.closed() => return,
            result = follow_one(&client, &addr, &sender) => {
                if let Err(why) = result {
                    tracing::debug!(member = %addr, %why, "switching to another member for metadata");
                }
            }
        }
        tokio::select! {
            () = sender.closed() => return,
            () = tokio::time::sleep(NEXT_MEMBER_AFTER) => {}
        }
    }
}

/// Why a member's stream of views is of no further use.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Member(#[from] super::MemberError),
    #[error(transparent)]
    Stream(#[from] tonic::Status),
    #[error(transparent)]
    BadView(#[from] proto_cluster::check::BadMessage),
    #[error("no answer")]
    NoAnswer,
    #[error("lags behind revision {0}")]
    Lags(u64),
    #[error("the address now belongs to a member of another cluster, {0}")]
    OtherCluster(proto_base::id::ClusterId),
    #[error("knows no leader")]
    NoLeader,
}

async fn follow_one(
    client: &ControlClient,
    addr: &str,
    sender: &watch::Sender<Option<Arc<ClusterView>>>,
) -> Result<(), WatchError> {
    let channel = client.channel(addr)?;
    let mut control = ControlStub::new(channel).max_decoding_message_size(MAX_MESSAGE);
    let mut request = tonic::Request::new(pb::WatchRequest {});
    request
        .metadata_mut()
        .insert(ABRIDGE_HEADER, MetadataValue::from_static("1"));
    let stream = tokio::time::timeout(
        client.try_timeout() + client_engine::link::congestion_delay(),
        control.watch(request),
    )
    .await;
    let mut stream = stream.map_err(|_| WatchError::NoAnswer)??.into_inner();
    // This stream's last view, which may be older than the newest one.
    let mut previous = Arc::<ClusterView>::default();
    loop {
        let known_revision = client.revision();
        // The first view may take longer because it is complete. A caller is waiting, so leave time
        // for other members.
        let timeout = if sender.borrow().is_some() {
            LAG
        } else {
            client.deadline() / 4
        };
        let Ok(message) = tokio::time::timeout(timeout, stream.message()).await else {
            if sender
                .borrow()
                .as_ref()
                .is_none_or(|newest| newest.revision < known_revision)
            {
                return Err(WatchError::Lags(known_revision));
            }
            continue;
        };
        let Some(view) = message? else { return Ok(()) };
        let view = Arc::new(complete_view(view, &previous)?);
        previous = view.clone();
        if !client.saw_view(&view) {
            return Err(WatchError::OtherCluster(view.id));
        }
        let stale = view.stale;
        sender.send_if_modified(|newest| {
            let newer = newest.as_ref().is_none_or(|old| {
                view.revision > old.revision
                    || (view.revision == old.revision && view.stale != old.stale)
            });
            if newer {
                *newest = Some(view);
            }
            newer
        });
        if stale {
            return Err(WatchError::NoLeader);
        }
    }
}
