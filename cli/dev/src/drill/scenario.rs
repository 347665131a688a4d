//! The scenarios, and the faults that they inject.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// One failure to rehearse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// Kill a storage node
    KillNode,
    /// Freeze a storage node: its connections stay open, but it does not answer
    FreezeNode,
    /// Cut a running storage node off the network
    CutNode,
    /// Kill two storage nodes at the same moment
    TwoAtOnce,
    /// Kill a storage node, then a second one while the first is still down
    TwoInARow,
    /// Kill the raft leader
    LoseLeader,
    /// Kill the gateway and start it again
    RestartGateway,
    /// Kill all nodes, witnesses and gateways, and start them again
    RestartEverything,
    /// Kill a storage node, and keep it down until its replicas are rebuilt on other nodes; runs
    /// only when named
    LoseNode,
    /// Kill a gateway and all else on its host, so that a second gateway takes over; runs only when
    /// named
    LoseGateway,
    /// Kill a storage node, then create, snapshot, grow and delete a volume; runs only when named
    ManageVolumes,
}

impl Scenario {
    /// The scenarios of a full drill, in order. `lose-node` and `lose-gateway` are left out,
    /// because they move replicas or owners for good, and `manage-volumes` because it needs feature
    /// level 5.
    pub fn all() -> &'static [Self] {
        &Self::value_variants()[..Self::LoseNode as usize]
    }

    /// One sentence, without a full stop.
    pub fn description(self) -> String {
        self.to_possible_value()
            .and_then(|value| value.get_help().map(ToString::to_string))
            .unwrap_or_default()
    }

    /// The fault that it injects.
    pub fn fault(self) -> Fault {
        match self {
            Self::FreezeNode => Fault::Freeze,
            Self::CutNode => Fault::Cut,
            _ => Fault::Kill,
        }
    }

    /// Whether I/O is expected to stop until the victims are back.
    pub fn is_restart(self) -> bool {
        matches!(self, Self::RestartGateway | Self::RestartEverything)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            self.to_possible_value()
                .expect("no scenario is hidden")
                .get_name(),
        )
    }
}

/// What happens to a victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It stops without a chance to clean up.
    Kill,
    /// It stops running but keeps its connections.
    Freeze,
    /// It keeps running but loses the network.
    Cut,
}

impl Fault {
    /// `kill`, `freeze` or `cut`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Freeze => "freeze",
            Self::Cut => "cut",
        }
    }

    /// The state of a victim, as in "node-1 frozen".
    pub fn participle(self) -> &'static str {
        match self {
            Self::Kill => "killed",
            Self::Freeze => "frozen",
            Self::Cut => "cut off",
        }
    }
}
