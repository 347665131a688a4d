//! Clean stops, and outages of a whole site, after which the hosts boot in any order.

use node::replica::Input;
use proto::limits::REGION_BLOCKS;

use super::event::Event;
use super::world::{MS, SECOND, World};

/// A bound on the disk operations that a stopping replica completes.
const MAX_FINAL_OPERATIONS: usize = 100_000;

/// How a node goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Kill,
    PowerCut,
    /// The process flushes and exits.
    Clean,
    /// The same, and the host reboots.
    Reboot,
}

impl World {
    /// Ends a node's process.
    pub fn stop_node(&mut self, node: usize, how: Stop) {
        if self.nodes[node].is_down() {
            return;
        }
        if matches!(how, Stop::Clean | Stop::Reboot) {
            self.env.log(|| format!("node {node} stops cleanly"));
            self.drop_connections(node);
            for replica in self.replicas_of(node) {
                self.complete_disk_operations(replica);
                self.replica_step(replica, Input::Ending);
                self.complete_disk_operations(replica);
                self.replicas[replica].note_clean_stop();
            }
        }
        self.kill_node(node, matches!(how, Stop::PowerCut | Stop::Reboot));
    }

    fn complete_disk_operations(&mut self, replica: usize) {
        for _ in 0..MAX_FINAL_OPERATIONS {
            self.replica_step(replica, Input::Unplug);
            let r = &self.replicas[replica];
            let Some(op) = r.disk.oldest_operation() else {
                return;
            };
            self.disk_ends(replica, r.boot(), op);
        }
        panic!("replica {replica} does not become idle");
    }

    fn stop_node_for(&mut self, node: usize, how: Stop, longest: u64) {
        self.stop_node(node, how);
        let process = self.nodes[node].process();
        let wait = self.env.rng.between(50 * MS, longest);
        self.env.after(wait, Event::NodeStarts { node, process });
    }

    pub(super) fn stop_a_node_cleanly(&mut self, node: usize) {
        let how = self.env.rng.pick(&[Stop::Clean, Stop::Reboot]);
        let longest = self.env.rng.pick(&[SECOND, 12 * SECOND]);
        self.stop_node_for(node, how, longest);
    }

    /// Damages blocks in dirty regions of the faulty node, and takes every node down, each in its
    /// own way. The gateways survive half of these outages. The boots lie so far apart that a
    /// session often opens with one node.
    pub(super) fn inject_blackout(&mut self) {
        for replica in self.replicas_of(self.setup.bad_node) {
            if !self
                .snapshots
                .is_in_use(&self.model, self.replicas[replica].volume)
            {
                continue;
            }
            for _ in 0..8 {
                let block = self.env.rng.below(self.replicas[replica].blocks);
                if self.replicas[replica]
                    .observed
                    .is_dirty(block / REGION_BLOCKS)
                {
                    self.flip_bit(replica, block);
                }
            }
            self.flip_version(replica);
        }
        if self.env.rng.chance(500) {
            for gateway in 0..self.gateways.len() {
                self.kill_gateway_for_a_while(gateway);
            }
        }
        const WAYS: [Stop; 6] = [
            Stop::Kill,
            Stop::Kill,
            Stop::PowerCut,
            Stop::PowerCut,
            Stop::PowerCut,
            Stop::Reboot,
        ];
        let usual = self.env.rng.pick(&WAYS);
        for node in 0..self.nodes.len() {
            let how = if self.env.rng.chance(600) {
                usual
            } else {
                self.env.rng.pick(&WAYS)
            };
            let longest = self.env.rng.pick(&[SECOND, 30 * SECOND]);
            self.stop_node_for(node, how, longest);
        }
    }
}
