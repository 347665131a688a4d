//! Runs a reader's links on the current thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use proto_base::id::{AttachId, ClusterId, NodeId, VolumeId};
use proto_base::invariant::contain_task;
use proto_frame::frame::{Header, Reply};
use proto_tls::tls::Tls;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, spawn_local};

use super::{LinkInput, LinkOutput};
use crate::link::{self, LinkConfig, LinkEvents, LinkQueue};

/// The pause before a link that has panicked connects again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// A link's queue, which a panic replaces.
type CurrentQueue = RefCell<Rc<LinkQueue>>;

/// The links of one [`Reader`](super::Reader). Dropping this closes them.
pub struct Links {
    cluster: ClusterId,
    /// The reader's name, for the nodes' logs.
    name: String,
    tls: Tls,
    running: BTreeMap<(VolumeId, NodeId), Running>,
    inputs: mpsc::UnboundedSender<LinkInput>,
}

struct Running {
    queue: Rc<CurrentQueue>,
    task: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Links {
    /// Also returns the links' events. The reader's requests in flight bound their number (R11).
    pub fn new(
        cluster: ClusterId,
        name: String,
        tls: Tls,
    ) -> (Self, mpsc::UnboundedReceiver<LinkInput>) {
        let (inputs, receiver) = mpsc::unbounded_channel();
        (
            Self {
                cluster,
                name,
                tls,
                running: BTreeMap::new(),
                inputs,
            },
            receiver,
        )
    }

    /// # Panics
    /// If it must connect, and the thread cannot spawn local tasks.
    pub fn apply(&mut self, output: LinkOutput) {
        match output {
            LinkOutput::Connect { volume, node, addr } => {
                let config = LinkConfig {
                    node,
                    cluster: self.cluster,
                    volume,
                    name: self.name.clone(),
                };
                let events = Events {
                    volume,
                    inputs: self.inputs.clone(),
                };
                let queue = Rc::new(RefCell::new(Rc::new(LinkQueue::to(addr.clone()))));
                let tls = self.tls.clone();
                let current = queue.clone();
                let task = spawn_local(async move {
                    let link = async |queue: &LinkQueue| {
                        link::run_as(&tls, config.clone(), queue, &events).await
                    };
                    restart_after_panics(node, &addr, &current, &events, link).await
                });
                self.running.insert(
                    (volume, node),
                    Running {
                        queue,
                        task: task.abort_handle(),
                    },
                );
            }
            LinkOutput::Disconnect { volume, node } => _ = self.running.remove(&(volume, node)),
            LinkOutput::Send {
                volume,
                node,
                tag,
                request,
            } => {
                if let Some(link) = self.running.get(&(volume, node)) {
                    let frame = request.encode(0, AttachId::default(), tag);
                    link.queue.borrow().push(frame);
                }
            }
        }
    }

    /// Closes all links.
    pub fn close(&mut self) {
        self.running.clear();
    }
}

/// Runs `link`, and treats its panic as a lost connection. The link shares no state with the reader,
/// which asks another replica meanwhile.
async fn restart_after_panics(
    node: NodeId,
    addr: &str,
    current: &CurrentQueue,
    events: &Events,
    link: impl AsyncFn(&LinkQueue),
) {
    loop {
        let queue = current.borrow().clone();
        let Err(panic) = contain_task(link(&queue)).await else {
            return;
        };
        tracing::error!(%node, volume = %events.volume, reason = %panic, "link lost");
        current.replace(Rc::new(LinkQueue::to(addr.to_owned())));
        events.down(node);
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}

/// Sends one link's events to the reader's driver, which may have ended.
struct Events {
    volume: VolumeId,
    inputs: mpsc::UnboundedSender<LinkInput>,
}

impl LinkEvents for Events {
    fn up(&self, node: NodeId) {
        let _ = self.inputs.send(LinkInput::Up {
            volume: self.volume,
            node,
        });
    }

    fn down(&self, node: NodeId) {
        let _ = self.inputs.send(LinkInput::Down {
            volume: self.volume,
            node,
        });
    }

    fn replies(&self, node: NodeId, replies: &mut Vec<(Header, Reply)>) {
        for (header, reply) in replies.drain(..) {
            let _ = self.inputs.send(LinkInput::Reply {
                volume: self.volume,
                node,
                tag: header.tag,
                reply,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proto_base::invariant::is_contained;

    use super::*;

    #[tokio::test]
    async fn a_link_that_panics_goes_down_and_starts_again_with_a_new_queue() {
        let (inputs, mut received) = mpsc::unbounded_channel();
        let events = Events {
            volume: VolumeId(uuid::Uuid::nil()),
            inputs,
        };
        let node = NodeId(1);
        let first = Rc::new(LinkQueue::to("node-1:7401".to_owned()));
        let current = RefCell::new(first.clone());
        let was_contained = Cell::new(false);
        let link = async |queue: &LinkQueue| {
            events.up(node);
            if std::ptr::eq(queue, &*first) {
                was_contained.set(is_contained());
                panic!("the link fails");
            }
        };
        restart_after_panics(node, "node-1:7401", &current, &events, link).await;

        assert!(was_contained.get());
        let seen: Vec<_> = std::iter::from_fn(|| received.try_recv().ok()).collect();
        assert!(
            matches!(
                seen[..],
                [
                    LinkInput::Up { .. },
                    LinkInput::Down { .. },
                    LinkInput::Up { .. }
                ]
            ),
            "{seen:?}"
        );
    }
}
