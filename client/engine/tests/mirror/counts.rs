//! The frames that a request costs on a volume of five mirrors. `tests/bench/costs` counts them on
//! a cluster.

use std::collections::VecDeque;

use client_block::block::{BlockOutcome, BlockRequest};
use client_engine::volume::{Ended, SessionInput, SessionOutput, Stripe, VolumeSession};
use proto_base::id::NodeId;
use proto_frame::frame::Kind;

use super::rig::Rig;

const CHUNK_BYTES: u64 = 1 << 20;
const MIRRORS: u64 = 5;

struct Volume {
    session: VolumeSession,
    /// The replicas of each mirror.
    mirrors: Vec<Rig>,
}

impl Volume {
    fn served() -> Self {
        let mirrors: Vec<Rig> = (0..MIRRORS).map(|_| Rig::before(3, 1024)).collect();
        let configs = mirrors
            .iter()
            .map(|rig| rig.raft.clone())
            .collect::<Vec<_>>();
        let session = VolumeSession::new(
            1_000,
            Stripe {
                chunk: CHUNK_BYTES,
                width: MIRRORS,
            },
            configs,
        );
        let mut volume = Self { session, mirrors };
        for node in 1..=3 {
            volume.give(SessionInput::LinkUp { node: NodeId(node) });
        }
        volume.give(SessionInput::SkipIdleFlushes);
        volume
    }

    /// Lets the replicas answer until the session is quiet. Returns the frames that it sent and the
    /// requests that ended.
    fn give(&mut self, input: SessionInput) -> (Vec<Kind>, Vec<Ended>) {
        let mut inputs = VecDeque::from([input]);
        let mut kinds = Vec::new();
        let mut all_ended = Vec::new();
        while let Some(input) = inputs.pop_front() {
            let mut out = Vec::new();
            self.session.step(1_000, u64::MAX, input, &mut out);
            for output in out {
                match output {
                    SessionOutput::Send {
                        node,
                        channel,
                        attach,
                        tag,
                        request,
                    } => {
                        kinds.push(request.kind());
                        let replica =
                            &mut self.mirrors[channel as usize].replicas[node.0 as usize - 1];
                        let reply = replica.answer(attach, &request);
                        inputs.push_back(SessionInput::Reply {
                            node,
                            channel,
                            tag,
                            attach,
                            reply,
                        });
                    }
                    SessionOutput::Ended { ended, .. } => all_ended.push(ended),
                    _ => {}
                }
            }
        }
        (kinds, all_ended)
    }

    fn frames(&mut self, request: BlockRequest) -> Vec<Kind> {
        let (kinds, ended) = self.give(SessionInput::Submit { id: 1, request });
        assert_eq!(ended, [Ended::Block(BlockOutcome::Done(Vec::new()))]);
        kinds
    }
}

#[test]
fn a_write_of_up_to_a_chunk_and_its_flush_reach_only_one_mirror() {
    let mut volume = Volume::served();
    for len in [4096, CHUNK_BYTES as usize] {
        for mirror in 0..MIRRORS {
            let write = BlockRequest::Write {
                offset: mirror * CHUNK_BYTES,
                data: vec![7; len].into(),
                fua: false,
            };
            assert_eq!(volume.frames(write), [Kind::Write; 3], "{len} bytes");
            assert_eq!(
                volume.frames(BlockRequest::Flush),
                [Kind::Flush; 3],
                "{len} bytes"
            );
        }
    }
}
