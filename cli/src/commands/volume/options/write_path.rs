//! How a volume's writes reach its replicas, in the volume verbs.

use clap::{Args, ValueEnum};
use proto::cluster::{VolumeInfo, WritePath, WritePathChange, WritePathOptions};

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Choice {
    /// Relay large writes, and all writes on a slow or distant link
    Auto,
    /// The gateway sends the data to every replica
    Direct,
    /// The gateway sends the data once, and a node forwards it to the other replicas
    Relay,
}

impl From<Choice> for WritePath {
    fn from(choice: Choice) -> Self {
        match choice {
            Choice::Auto => Self::Auto,
            Choice::Direct => Self::Direct,
            Choice::Relay => Self::Relay,
        }
    }
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    /// How written data reaches the replicas
    #[arg(long, value_name = "MODE", default_value = "auto")]
    write_path: Choice,
}

impl Create {
    pub fn options(&self) -> WritePathOptions {
        WritePathOptions { path: self.write_path.into() }
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    /// How written data reaches the replicas; applies at once
    #[arg(long, value_name = "MODE", group = "setting")]
    write_path: Option<Choice>,
}

impl Set {
    pub fn change(&self) -> WritePathChange {
        WritePathChange { path: self.write_path.map(WritePath::from) }
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    vec![format!("{:<12} {}", "write path", volume.options.write_path.path)]
}
