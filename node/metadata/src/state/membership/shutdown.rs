//! The marks of the daemons whose hosts shut down. Only other daemons that shut down act on a mark,
//! so it holds back no rebuild.

use proto_cluster::cluster::{ObjectKind, Principal, Refused};

use super::{Change, Metadata};

impl Metadata {
    pub(super) fn set_shutting_down(
        &mut self,
        daemon: Principal,
        on: bool,
        change: &mut Change,
    ) -> Result<(), Refused> {
        // This bounds the number of marks.
        match &daemon {
            Principal::Node(id) | Principal::Witness(id) => _ = self.members.require(*id)?,
            Principal::Gateway(name) => self.gateways.require([name])?,
            Principal::Admin(name) => return Err(Refused::not_found(ObjectKind::Member, name)),
        }
        self.members.set_shutting_down(daemon, on, change);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;
    use proto_cluster::cluster::GatewayInfo;
    use proto_cluster::level::FeatureLevel;
    use serde_json::Value;

    use super::*;
    use crate::Command;
    use crate::state::membership::MembershipCommand;
    use crate::state::tests::Bench;

    fn register(name: &str) -> Command {
        let gateway = GatewayInfo {
            name: name.into(),
            control_addr: "10.0.0.1:7410".into(),
            portal: "10.0.0.1:3260".into(),
            nvme_portal: None,
        };
        Command::RegisterGateway { gateway }
    }

    fn mark(daemon: Principal, on: bool) -> Command {
        Command::Membership(MembershipCommand::SetShuttingDown { daemon, on })
    }

    fn at_level_7() -> Bench {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel(7),
        });
        bench.ok(register("gw"));
        bench
    }

    #[test]
    fn the_marks_and_the_limit_keep_their_stored_form_and_need_level_7() {
        let stored = include_str!("../../../../../tests/fixtures/raft-level-7-shutdown.json");
        let stored: Value = serde_json::from_str(stored).unwrap();
        for step in stored.as_array().unwrap() {
            let text = step["command"].to_string();
            let command: Command = proto_cluster::json::from_stored(text.as_bytes()).unwrap();
            assert_eq!(serde_json::to_value(&command).unwrap(), step["command"]);
            assert_eq!(command.needed_level(), FeatureLevel(7));
            let mut bench = at_level_7();
            bench.ok(command);
            let mut bytes = bench.machine.encode();
            let state: Value = serde_json::from_slice(&bytes[1..]).unwrap();
            let pointer = step["pointer"].as_str().unwrap();
            assert_eq!(state.pointer(pointer), Some(&step["state"]));
            assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
            bytes[0] = 6;
            assert!(Metadata::decode(&bytes).is_err(), "{text}");
        }
    }

    #[test]
    fn a_mark_ends_with_the_next_start_or_the_removal() {
        let node = Principal::Node(NodeId(1));
        let gateway = Principal::Gateway("gw".into());
        for (daemon, end) in [
            (node.clone(), mark(node, false)),
            (gateway.clone(), register("gw")),
            (gateway, Command::RemoveGateway { name: "gw".into() }),
        ] {
            let mut bench = at_level_7();
            bench.ok(mark(daemon.clone(), true));
            assert!(bench.machine.membership().shutting_down.contains(&daemon));
            bench.ok(end);
            assert!(bench.machine.membership().shutting_down.is_empty());
        }
    }
}
