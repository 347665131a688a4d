//! The table of all commands. It groups them into the topics of `help`, and says which of them
//! change something.
//!
//! A command that changes something gets `--json` from here, and [`crate::output`] prints its
//! result or its error. `pages` writes the help texts, and `rules` holds the commands to common rules.

pub(crate) mod pages;
#[cfg(test)]
mod rules;

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Command};

/// The width of help texts, in columns.
pub(crate) const WIDTH: usize = 110;
/// The id and the long name of the flag.
const JSON: &str = "json";

/// The commands for one task, in the order of their help.
pub(crate) struct Group {
    /// The word after `cluster help`. No command has this name.
    pub(crate) topic: &'static str,
    pub(crate) title: &'static str,
    pub(crate) commands: &'static [&'static str],
}

/// The commands that `--help` lists. Each is also in one of [`GROUPS`].
pub(crate) const EVERYDAY: Group = Group {
    topic: "everyday",
    title: "Everyday commands",
    commands: &[
        "status",
        "create-volume",
        "list-volumes",
        "show-volume",
        "connect-volume",
        "disconnect-volume",
        "resize-volume",
        "delete-volume",
    ],
};

/// Every public command is in one group.
pub(crate) const GROUPS: &[Group] = &[
    Group {
        topic: "trial",
        title: "Try md99 on one machine",
        commands: &["demo", "dev"],
    },
    Group {
        topic: "setup",
        title: "Set up and upgrade a cluster",
        commands: &[
            "bootstrap",
            "init",
            "join",
            "set-cluster",
            "upgrade",
            "finish-upgrade",
            "upgrade-volume",
            "check-config",
            "node",
            "gateway",
        ],
    },
    Group {
        topic: "volumes",
        title: "Create, serve, tune and copy volumes",
        commands: &[
            "create-volume",
            "list-volumes",
            "show-volume",
            "delete-volume",
            "connect-volume",
            "disconnect-volume",
            "resize-volume",
            "set-volume",
            "rename-volume",
            "undelete-volume",
            "list-trash",
            "empty-trash",
            "export-volume",
            "unexport-volume",
            "import-image",
            "export-image",
            "serve-nbd",
            "csi",
        ],
    },
    Group {
        topic: "nfs",
        title: "Share files over NFS",
        commands: &[
            "create-share",
            "list-shares",
            "show-share",
            "delete-share",
            "set-share",
            "unshare-volume",
            "shares",
        ],
    },
    Group {
        topic: "snapshots",
        title: "Take snapshots, and use them",
        commands: &[
            "create-snapshot",
            "list-snapshots",
            "show-snapshot",
            "delete-snapshot",
            "lock-snapshot",
            "set-schedule",
            "list-schedules",
            "browse",
            "rollback-volume",
            "clone-volume",
            "flatten-volume",
            "list-changes",
        ],
    },
    Group {
        topic: "backups",
        title: "Back up and restore volumes",
        commands: &[
            "add-repository",
            "list-repositories",
            "show-repository",
            "move-repository",
            "remove-repository",
            "backup-volume",
            "list-backups",
            "show-backup",
            "restore-volume",
            "read-backup",
            "verify-backup",
            "verify-repository",
            "set-verification",
            "lock-backup",
            "delete-backup",
            "prune-repository",
        ],
    },
    Group {
        topic: "standbys",
        title: "Keep a standby in another cluster",
        commands: &[
            "follow-volume",
            "set-standby",
            "demote-volume",
            "promote-volume",
        ],
    },
    Group {
        topic: "access",
        title: "Control which initiators log in",
        commands: &[
            "allow-initiator",
            "revoke-initiator",
            "list-sessions",
            "disconnect-initiator",
        ],
    },
    Group {
        topic: "encryption",
        title: "Manage encrypted volumes",
        commands: &[
            "unlock-volume",
            "lock-volume",
            "list-keys",
            "add-key",
            "remove-key",
        ],
    },
    Group {
        topic: "nodes",
        title: "Manage nodes, pools and gateways",
        commands: &[
            "list-nodes",
            "show-node",
            "maintenance",
            "remove-node",
            "list-pools",
            "show-pool",
            "add-pool",
            "set-pool",
            "remove-pool",
            "replace-disk",
            "list-gateways",
            "show-gateway",
            "set-portal",
            "remove-gateway",
        ],
    },
    Group {
        topic: "replicas",
        title: "Move replicas",
        commands: &[
            "drain-node",
            "drain-pool",
            "replace-node",
            "move-replica",
            "rebalance",
        ],
    },
    Group {
        topic: "monitoring",
        title: "Monitor and measure, and stop long work",
        commands: &[
            "status",
            "top",
            "iostat",
            "dashboard",
            "events",
            "list-jobs",
            "cancel-job",
            "check-network",
            "support-bundle",
            "bench",
            "drill",
        ],
    },
    Group {
        topic: "notifications",
        title: "Get notified of faults",
        commands: &[
            "add-notifier",
            "list-notifiers",
            "show-notifier",
            "test-notifier",
            "remove-notifier",
            "list-findings",
            "mute-finding",
            "unmute-finding",
        ],
    },
    Group {
        topic: "security",
        title: "Manage tokens and identities",
        commands: &[
            "create-token",
            "list-tokens",
            "revoke-token",
            "create-api-token",
            "list-api-tokens",
            "set-api-token",
            "revoke-api-token",
            "give-volume",
            "create-admin",
            "list-admins",
            "revoke-admin",
            "enable-tls",
            "rotate-ca",
            "renew-identity",
        ],
    },
    Group {
        topic: "recovery",
        title: "Check and recover data",
        commands: &[
            "verify-volume",
            "scrub-volume",
            "recover-volume",
            "recover-cluster",
            "read-replicas",
        ],
    },
];

/// The commands that only read, the daemons, and the tools that leave no change behind. Any other
/// public command counts as one that changes something, so a new command gets `--json` unless it is
/// listed here.
const UNCHANGING: &[&str] = &[
    "status",
    "list-volumes",
    "show-volume",
    "list-trash",
    "list-shares",
    "list-snapshots",
    "list-changes",
    "list-schedules",
    "list-pools",
    "list-repositories",
    "list-backups",
    "list-jobs",
    "list-findings",
    "list-notifiers",
    "list-nodes",
    "show-node",
    "list-gateways",
    "show-gateway",
    "show-pool",
    "show-share",
    "show-snapshot",
    "show-repository",
    "show-backup",
    "show-notifier",
    "list-sessions",
    "list-keys",
    "list-tokens",
    "list-api-tokens",
    "list-admins",
    "verify-volume",
    "check-config",
    "check-network",
    "top",
    "iostat",
    "dashboard",
    "events",
    "serve-nbd",
    "browse",
    "dev ps",
    "node",
    "gateway",
    "shares",
    "csi",
    "demo",
];

/// Completes the derived command line with its help and with `--json`.
pub(crate) fn complete(root: Command) -> Command {
    let root = root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let position = with_everyday()
            .flat_map(|group| group.commands)
            .position(|known| *known == name);
        let command = add_json(command.display_order(position.unwrap_or(usize::MAX)), &name);
        pages::common_flags_first(command)
    });
    let template = pages::overview(&root);
    root.help_template(template)
}

/// The everyday commands, and then every group.
pub(crate) fn with_everyday() -> impl Iterator<Item = &'static Group> {
    std::iter::once(&EVERYDAY).chain(GROUPS)
}

/// `path` is the command's name after those of its parents, as in `dev up`.
fn add_json(command: Command, path: &str) -> Command {
    if command.is_hide_set() || UNCHANGING.contains(&path) {
        return command;
    }
    let command = command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        add_json(child, &path)
    });
    if command.is_subcommand_required_set() {
        return command;
    }
    let help = "Print the result or the error as JSON";
    if command.get_arguments().any(|arg| arg.get_id() == JSON) {
        return command.mut_args(|arg| {
            if arg.get_id() == JSON {
                arg.help(help)
            } else {
                arg
            }
        });
    }
    command.arg(
        Arg::new(JSON)
            .long(JSON)
            .action(ArgAction::SetTrue)
            .help(help),
    )
}

/// Whether the parsed command changes something and was given `--json`.
pub(crate) fn wants_json(mut matches: &ArgMatches) -> bool {
    let mut path = Vec::new();
    while let Some((name, child)) = matches.subcommand() {
        path.push(name);
        matches = child;
    }
    !UNCHANGING.contains(&path.join(" ").as_str())
        && matches!(matches.try_get_one::<bool>(JSON), Ok(Some(true)))
}

/// Like [`wants_json`], for arguments that do not parse.
pub(crate) fn mentions_json(root: &Command, args: &[OsString]) -> bool {
    let mut command = root;
    let mut path = Vec::new();
    for arg in args.iter().skip(1) {
        if let Some(child) = command.find_subcommand(arg) {
            path.push(child.get_name());
            command = child;
        }
    }
    !UNCHANGING.contains(&path.join(" ").as_str()) && args.iter().any(|arg| arg == "--json")
}

/// The commands of a group.
pub(crate) fn members<'a>(
    root: &'a Command,
    group: &'a Group,
) -> impl Iterator<Item = &'a Command> {
    group
        .commands
        .iter()
        .filter_map(|name| root.find_subcommand(name))
}
