//! A node's agent, which creates, opens and deletes replicas according to the metadata.

use node::control::ReplicaWish;
use node::control::agent::{ReplicaAssignment, assignments};
use node::control::core::{Input as MemberInput, Reply as ControlReply, Request as ControlRequest};
use node::data::plane::made_as;
use node::metadata::Command;
use node::replica::layout::Layout;
use node::replica::{Create, Format};
use node::store::Found;
use proto::cluster::{Pool, Refusal};
use proto::id::{NodeId, ReplicaId};
use proto::limits::BLOCK_SIZE;
use uuid::Uuid;

use super::growth::Growth;
use super::{REOPEN, Replica, Replicas, data_addr};
use crate::checker::Checker;
use crate::control::control_addr;
use crate::disk::Disk;
use crate::env::Env;
use crate::event::Event;
use crate::model::{Model, Observed};
use crate::setup::Setup;
use crate::snapshots::may_have_layout_3;
use crate::world::{MS, World};

/// Delay before the agent retries a command that was not applied.
const AGENT_RETRY: u64 = 200 * MS;

impl Replicas {
    /// Returns the simulator's index for a replica placed on this node, registering it if
    /// necessary.
    pub(crate) fn register(
        &mut self,
        setup: &Setup,
        model: &Model,
        node: usize,
        placed: &ReplicaAssignment,
    ) -> usize {
        if let Some(at) = self.index_of(&placed.replica) {
            return at;
        }
        let blocks = placed.size / BLOCK_SIZE;
        let layout = Layout::new(blocks);
        let format = match setup.layout_4_nodes >> node & 1 {
            0 if may_have_layout_3(setup, model, placed) => Format::V3,
            _ if (setup.seed / 2 + node as u64) % 5 == 4 => Format::V4(Uuid::nil()),
            _ => Format::V5(Uuid::nil()),
        };
        self.add(Replica {
            node,
            id: placed.replica,
            volume: placed.volume,
            mirror: placed.mirror_index as usize,
            mirror_id: placed.mirror,
            blocks,
            layout,
            disk: Disk::new(&layout).with_format(format),
            files: false,
            core: None,
            boot: 0,
            is_open: false,
            is_faulted: false,
            cache_generation: 0,
            is_added: placed.is_added,
            creation_mode: None,
            retry_at: 0,
            gone: false,
            has_stopped_cleanly: false,
            has_unread_map: false,
            checksum_memory: None,
            was_replaced: false,
            observed: Observed::new(&layout),
            growth: Growth::default(),
            image: None,
        })
    }

    fn delete_files(&mut self, env: &mut Env, model: &mut Model, replica: ReplicaId) {
        let Some(at) = self.index_of(&replica) else {
            return;
        };
        if self.all[at].gone {
            return;
        }
        env.log(|| format!("replica {at} is deleted"));
        self.end_core(env, model, at);
        let r = &mut self.all[at];
        r.gone = true;
        r.files = false;
        r.disk.replace(Disk::gone());
    }
}

impl World {
    /// Creates, opens and deletes replicas according to the metadata that this node has applied.
    pub(crate) fn agent(&mut self, node: usize, process: u32) {
        if self.nodes[node].process != process || self.nodes[node].asked.is_some() {
            return;
        }
        if let Some((request, command)) = self.nodes[node].wish.clone() {
            return self.agent_asks(node, ControlRequest::Forward(request, command));
        }
        let Some(core) = self.control.core(node) else {
            return;
        };
        let id = NodeId(node as u64 + 1);
        if !core.machine().members().contains_key(&id) {
            return;
        }
        let view = core.machine().view(false);
        let confirmed = core.is_confirmed();
        if !confirmed && !self.nodes[node].confirms {
            self.nodes[node].confirms = true;
            let control_addr = control_addr(node);
            let data_addr = data_addr(node);
            return self.agent_wants(
                node,
                view.revision,
                Command::UpdateMember {
                    node: id,
                    control_addr,
                    data_addr,
                },
            );
        }
        if core.machine().pools_of(id).next().is_none() {
            let capacity = self.setup.pool_bytes;
            let pool = |name: &&str| Pool {
                node: id,
                name: (*name).into(),
                kind: "file".into(),
                path: "/p".into(),
                capacity,
                free: capacity,
                detail: None,
            };
            let pools = self.setup.pools_of(node).iter().map(pool).collect();
            return self.agent_wants(
                node,
                view.revision,
                Command::ReportPools { node: id, pools },
            );
        }
        if let Some(report) = self
            .replicas
            .extend_storage(&self.env, &self.nodes, node, &view)
        {
            return self.agent_wants(node, view.revision, report);
        }
        for placed in assignments(&view, id) {
            let replica = placed.replica;
            match placed.wish {
                ReplicaWish::Keep { created } => {
                    let placed = if created {
                        placed
                    } else {
                        node::control::resize::as_stored(&view, &placed)
                    };
                    let at = self
                        .replicas
                        .register(&self.setup, &self.model, node, &placed);
                    let r = &mut self.replicas[at];
                    r.growth.placed = placed.size / BLOCK_SIZE;
                    // A replica is not opened while the node's metadata is older than its size.
                    let may_open = (created || confirmed) && r.growth.placed >= r.blocks;
                    if r.core.is_none() && self.env.now() >= r.retry_at && may_open {
                        self.open_files(at, created, confirmed);
                    }
                    if !created && self.replicas[at].is_open {
                        return self.agent_wants(
                            node,
                            view.revision,
                            Command::ReplicaReady { node: id, replica },
                        );
                    }
                }
                ReplicaWish::Delete { .. } => {
                    self.replicas
                        .delete_files(&mut self.env, &mut self.model, replica);
                    return self.agent_wants(
                        node,
                        view.revision,
                        Command::ReplicaDeleted { node: id, replica },
                    );
                }
            }
        }
    }

    fn agent_wants(&mut self, node: usize, since: u64, command: Command) {
        let request = self.env.new_request(since);
        self.nodes[node].wish = Some((request, command.clone()));
        self.agent_asks(node, ControlRequest::Forward(request, command));
    }

    pub(crate) fn agent_answered(
        &mut self,
        node: usize,
        ticket: u64,
        answer: Result<ControlReply, Refusal>,
    ) {
        let n = &mut self.nodes[node];
        if n.asked != Some(ticket) {
            return;
        }
        n.asked = None;
        // After a definite refusal the volume may have been deleted, which the next view will show.
        let again = answer.is_err_and(|refusal| refusal.may_retry());
        if !again {
            n.wish = None;
        }
        let process = n.process;
        self.env.after(
            if again { AGENT_RETRY } else { MS },
            Event::Agent { node, process },
        );
    }

    /// Mirrors the real data plane. A new replica is created and an existing one is opened. A
    /// replica is recreated only if its files are lost and the metadata is no older than this
    /// process.
    fn open_files(&mut self, replica: usize, created: bool, confirmed: bool) {
        let r = &mut self.replicas[replica];
        if r.gone {
            if !created || confirmed {
                self.env.fail(
                    Checker::Files,
                    format!("replica {replica} is made again, though its volume is deleted"),
                );
            }
            return;
        }
        let written =
            (0..r.layout.data_len() / BLOCK_SIZE).any(|page| r.disk.data.cached(page).is_some());
        let found = Found {
            data: r.files && written,
            meta: r.files,
        };
        r.creation_mode = if !created {
            Some(made_as(
                found,
                if r.is_added {
                    Create::Lost
                } else {
                    Create::Clean
                },
            ))
        } else if confirmed {
            Some(made_as(found, Create::Lost))
        } else {
            None
        };
        match (found.meta, r.creation_mode) {
            (true, _) => self.open_core(replica, None),
            (false, Some(create)) => self.make_files(replica, create),
            // The files are gone, and the replica may no longer belong here. It is unavailable
            // until the metadata is confirmed.
            (false, None) => r.retry_at = self.env.now() + REOPEN,
        }
    }

    pub(super) fn make_files(&mut self, replica: usize, create: Create) {
        self.replicas.set_size(
            replica,
            self.replicas[replica]
                .growth
                .placed
                .max(self.replicas[replica].blocks),
        );
        self.replicas.files_replaced(&self.model, replica);
        let r = &mut self.replicas[replica];
        r.files = true;
        match r.disk.format {
            Format::V3 => r.disk.wipe_meta(),
            format if create == Create::Rebuilt => r.disk.format_container(format),
            Format::V4(_) => r
                .disk
                .format_container(Format::V4(Uuid::from_u64_pair(self.env.rng.next(), 1))),
            Format::V5(_) => r
                .disk
                .format_container(Format::V5(Uuid::from_u64_pair(self.env.rng.next(), 1))),
        }
        r.observed.on_formatted(&r.layout);
        self.open_core(replica, Some(create));
    }

    /// Delivers a request of the agent to the node's own member.
    fn agent_asks(&mut self, node: usize, request: ControlRequest) {
        let ticket = self.control.agent_ticket(node);
        self.nodes[node].asked = Some(ticket);
        self.member_step(node, MemberInput::Request(ticket, request));
    }

    /// Has the agent look at the metadata soon.
    pub(crate) fn wake_agent(&mut self, node: usize) {
        let process = self.nodes[node].process;
        self.env.after(MS, Event::Agent { node, process });
    }
}
