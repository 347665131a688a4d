//! The table of all commands. It groups them by task for `--help`, and says which of them change
//! something.
//!
//! A command that changes something gets `--json` from here, and [`crate::output`] prints its
//! result or its error.

use std::ffi::OsString;
use std::fmt::Write;

use clap::{Arg, ArgAction, ArgMatches, Command};

/// The width of help texts, in columns.
pub(crate) const WIDTH: usize = 110;
/// The id and the long name of the flag.
const JSON: &str = "json";

/// The commands for one task, in the order of `--help`.
pub(crate) struct Group {
    pub(crate) title: &'static str,
    pub(crate) commands: &'static [&'static str],
}

/// Every public command is in one group.
pub(crate) const GROUPS: &[Group] = &[
    Group {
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
    },
    Group {
        title: "Try md99 on one machine",
        commands: &["demo", "dev"],
    },
    Group {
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
        title: "Serve, tune and copy volumes",
        commands: &[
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
        title: "Share files over NFS",
        commands: &[
            "create-share",
            "list-shares",
            "set-share",
            "unshare-volume",
            "shares",
        ],
    },
    Group {
        title: "Take snapshots, and use them",
        commands: &[
            "create-snapshot",
            "list-snapshots",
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
        title: "Back up and restore volumes",
        commands: &[
            "add-repository",
            "list-repositories",
            "move-repository",
            "remove-repository",
            "backup-volume",
            "list-backups",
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
        title: "Get notified of faults",
        commands: &[
            "add-notifier",
            "list-notifiers",
            "test-notifier",
            "remove-notifier",
            "list-findings",
            "mute-finding",
            "unmute-finding",
        ],
    },
    Group {
        title: "Watch and stop long work",
        commands: &["list-jobs", "cancel-job"],
    },
    Group {
        title: "Keep a standby in another cluster",
        commands: &[
            "follow-volume",
            "set-standby",
            "demote-volume",
            "promote-volume",
        ],
    },
    Group {
        title: "Control which initiators log in",
        commands: &[
            "allow-initiator",
            "revoke-initiator",
            "list-sessions",
            "disconnect-initiator",
        ],
    },
    Group {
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
        title: "Manage nodes, pools and gateways",
        commands: &[
            "list-nodes",
            "show-node",
            "maintenance",
            "remove-node",
            "list-pools",
            "add-pool",
            "set-pool",
            "remove-pool",
            "replace-disk",
            "list-gateways",
            "set-portal",
            "remove-gateway",
        ],
    },
    Group {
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
        title: "Monitor and measure",
        commands: &[
            "top",
            "iostat",
            "dashboard",
            "events",
            "check-network",
            "support-bundle",
            "bench",
            "drill",
        ],
    },
    Group {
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

/// Completes the derived command line with the groups and with `--json`.
pub(crate) fn complete(root: Command) -> Command {
    let root = root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let position = GROUPS
            .iter()
            .flat_map(|group| group.commands)
            .position(|known| *known == name);
        add_json(command.display_order(position.unwrap_or(usize::MAX)), &name)
    });
    let template = template(&root);
    root.help_template(template)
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

/// clap lists subcommands under a single heading, so the template contains the list itself.
fn template(root: &Command) -> String {
    let heading = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let name_width = GROUPS
        .iter()
        .flat_map(|group| group.commands)
        .map(|name| name.len())
        .max()
        .unwrap_or_default();
    let indent = name_width + 4;
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for group in GROUPS {
        let _ = writeln!(text, "\n{heading}{}:{heading:#}", group.title);
        for command in members(root, group) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let about = wrap(&about, WIDTH - indent).join(&format!("\n{:indent$}", ""));
            let _ = writeln!(
                text,
                "  {literal}{:name_width$}{literal:#}  {about}",
                command.get_name()
            );
        }
    }
    let _ = write!(text, "\n{heading}Options:{heading:#}\n{{options}}\n\n");
    text + "`cluster help COMMAND` describes one command."
}

/// Breaks text into lines of at most `width` columns.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The public commands without subcommands, with their paths.
    fn leaves(parent: &Command, prefix: &str) -> Vec<(String, Command)> {
        let mut found = Vec::new();
        for command in parent
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let path = format!("{prefix}{}", command.get_name());
            if command.has_subcommands() {
                found.extend(leaves(command, &format!("{path} ")));
            } else {
                found.push((path, command.clone()));
            }
        }
        found
    }

    #[test]
    fn every_public_command_is_in_exactly_one_group() {
        let root = crate::command();
        let public = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut public: Vec<&str> = public.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|group| group.commands)
            .copied()
            .collect();
        public.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, public);
    }

    #[test]
    fn help_begins_with_the_everyday_commands_and_fits_its_width() {
        let help = crate::command().render_help().to_string();
        let first = help
            .lines()
            .skip_while(|line| *line != "Everyday commands:")
            .nth(1);
        assert!(
            first.is_some_and(|line| line.starts_with("  status ")),
            "{help}"
        );
        for name in GROUPS.iter().flat_map(|group| group.commands) {
            assert!(
                help.contains(&format!("\n  {name} ")),
                "{name} is not in: {help}"
            );
        }
        assert!(
            help.contains("--config") && help.lines().all(|line| line.len() <= WIDTH),
            "{help}"
        );
    }

    #[test]
    fn every_changing_command_takes_json() {
        let leaves = leaves(&crate::command(), "");
        for (path, command) in leaves
            .iter()
            .filter(|(path, _)| !UNCHANGING.contains(&path.as_str()))
        {
            assert!(
                command
                    .get_arguments()
                    .any(|arg| arg.get_long() == Some(JSON)),
                "{path} lacks --json"
            );
        }
        for path in UNCHANGING {
            assert!(
                leaves.iter().any(|(known, _)| known == path),
                "there is no command {path}"
            );
        }
    }

    #[test]
    fn only_a_changing_command_with_the_flag_reports_in_json() {
        for (line, expected) in [
            ("cluster delete-volume tank --json", true),
            ("cluster resize-volume tank --size 1G --json", true),
            ("cluster rebalance --json", true),
            ("cluster dev down --dir d --json", true),
            ("cluster delete-volume tank", false),
            ("cluster status --json", false),
            ("cluster dev ps --dir d --json", false),
        ] {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let matches = crate::command().try_get_matches_from(&args).unwrap();
            assert_eq!(wants_json(&matches), expected, "{line}");
            assert_eq!(mentions_json(&crate::command(), &args), expected, "{line}");
        }
    }
}
