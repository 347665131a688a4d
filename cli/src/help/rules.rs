//! The rules that hold for every command.

use super::*;

/// The public commands that begin with one of these verbs. Each verb has at least one.
fn with_verbs<'a>(root: &'a Command, verbs: &[&str]) -> Vec<&'a Command> {
    let mut all = Vec::new();
    for verb in verbs {
        let before = all.len();
        all.extend(root.get_subcommands().filter(|command| {
            !command.is_hide_set() && command.get_name().starts_with(&format!("{verb}-"))
        }));
        assert!(all.len() > before, "no command begins with {verb}");
    }
    all
}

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
fn every_kind_that_can_be_deleted_can_be_listed_and_shown() {
    let root = crate::command();
    let deletions = with_verbs(&root, &["delete", "remove"]);
    assert!(deletions.len() >= 10);
    for command in deletions {
        let (_, kind) = command.get_name().split_once('-').unwrap();
        let plural = kind
            .strip_suffix("ry")
            .map_or_else(|| format!("{kind}s"), |stem| format!("{stem}ries"));
        let mut readers = vec![format!("list-{plural}")];
        // `list-keys` shows all that there is to know about the few slots of one volume.
        if kind != "key" {
            readers.push(format!("show-{kind}"));
        }
        for name in readers {
            assert!(root.find_subcommand(&name).is_some(), "{name} is missing");
        }
    }
}

#[test]
fn every_command_with_one_verb_has_that_verbs_flag() {
    let root = crate::command();
    for (verbs, flag) in [
        (&["delete", "remove", "revoke"][..], "if-exists"),
        (&["create", "add", "clone"], "if-not-exists"),
        (&["list", "show"], JSON),
    ] {
        for command in with_verbs(&root, verbs) {
            let mut flags = command.get_arguments().filter(|arg| !arg.is_hide_set());
            let name = command.get_name();
            assert!(
                flags.any(|arg| arg.get_long() == Some(flag)),
                "{name} lacks --{flag}"
            );
        }
    }
}

#[test]
fn listing_and_showing_change_nothing() {
    for command in with_verbs(&crate::command(), &["list", "show"]) {
        let name = command.get_name();
        assert!(UNCHANGING.contains(&name), "{name}");
    }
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
