//! Elections that start when the leader's streams end.

use node::control::core::{Input, TURN_MS};

use crate::env::Env;
use crate::event::Event;
use crate::world::{MS, World};

pub(super) fn end_stream(env: &mut Env, from: usize, to: usize) {
    let delay = env.rng.tail(200, 50 * MS);
    env.after(
        delay,
        Event::Succession {
            member: to,
            lost: Some(from as u64 + 1),
        },
    );
}

impl World {
    /// Ends the streams of a member that is about to be killed. After a power cut, that is one of
    /// the wrong reports.
    pub(super) fn end_streams(&mut self, member: usize) {
        if !self.setup.tuning.quick_elections || self.control.members[member].is_down() {
            return;
        }
        if self.env.rng.chance(300) {
            self.member_step(member, Input::HandOver);
        }
        for other in (0..self.control.members.len()).filter(|other| *other != member) {
            if !self
                .net
                .is_cut(self.member_party(member), self.member_party(other))
            {
                end_stream(&mut self.env, member, other);
            }
        }
    }

    pub(crate) fn succession(&mut self, member: usize, lost: Option<u64>) {
        let has_turns = |world: &Self| {
            world.control.members[member]
                .core
                .as_ref()
                .is_some_and(|core| core.has_turns())
        };
        let is_timed = lost.is_some() && has_turns(self);
        self.member_step(member, lost.map_or(Input::Turn, Input::Disconnected));
        if has_turns(self) && !is_timed {
            self.env
                .after(TURN_MS * MS, Event::Succession { member, lost: None });
        }
    }
}
