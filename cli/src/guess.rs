//! Answers command lines that begin with a noun, as those of `zfs`, `rbd` and `linstor` do, with
//! the commands that are meant.

use std::ffi::OsString;

use clap::Command;

/// Commands that concern a noun without ending in it, each with the verb that people use for it
/// there.
const RELATED: &[(&str, &str, &str)] = &[
    ("snapshot", "rollback", "rollback-volume"),
    ("snapshot", "clone", "clone-volume"),
    ("snapshot", "diff", "list-changes"),
    ("snapshot", "schedule", "set-schedule"),
    ("snapshot", "mount", "browse"),
    ("backup", "mount", "browse"),
    ("backup", "create", "backup-volume"),
    ("backup", "restore", "restore-volume"),
    ("volume", "snapshot", "create-snapshot"),
    ("volume", "import", "import-image"),
    ("share", "show", "show-volume"),
    ("share", "resize", "resize-volume"),
    ("share", "delete", "delete-volume"),
    ("volume", "share", "create-share"),
    ("schedule", "create", "set-schedule"),
    ("node", "add", "join"),
    ("gateway", "add", "join"),
];

/// Words with one meaning. md99's commands use those at the start of each list.
const SYNONYMS: &[&[&str]] = &[
    &["create", "add", "new"],
    &[
        "delete", "remove", "revoke", "cancel", "rm", "del", "destroy",
    ],
    &["list", "ls"],
    &["show", "info", "get", "status"],
    &["set", "modify", "update"],
    &["resize", "grow", "expand", "extend"],
    &["rename", "mv"],
    &["connect", "map", "attach"],
    &["disconnect", "unmap", "detach"],
    &["volume", "vol"],
    &["snapshot", "snap"],
    &["repository", "repo"],
];

fn singular(noun: &str) -> String {
    noun.strip_suffix("ies").map_or_else(
        || noun.trim_end_matches('s').to_owned(),
        |stem| format!("{stem}y"),
    )
}

fn means(typed: &str, word: &str) -> bool {
    typed == word
        || SYNONYMS
            .iter()
            .any(|same| same.contains(&typed) && same.contains(&word))
}

/// The public commands about `noun`, each with its verb.
fn about<'a>(root: &'a Command, noun: &str) -> Vec<(&'a str, &'a Command)> {
    let noun = singular(noun);
    let named = root
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .filter_map(|command| {
            let (verb, object) = command.get_name().split_once('-')?;
            means(&noun, &singular(object)).then_some((verb, command))
        });
    let related = RELATED.iter().filter(|(known, ..)| means(&noun, known));
    named
        .chain(related.filter_map(|(_, verb, name)| Some((*verb, root.find_subcommand(name)?))))
        .collect()
}

/// The command with this verb and noun. One with the very verb comes before one with a synonym.
fn meant<'a>(root: &'a Command, verb: &str, noun: &str) -> Option<&'a str> {
    let commands = about(root, noun);
    let exact = commands.iter().find(|(known, _)| *known == verb);
    exact
        .or_else(|| commands.iter().find(|(known, _)| means(verb, known)))
        .map(|(_, command)| command.get_name())
}

/// What to say instead of the parser's error, if the arguments begin with a noun, or with a verb
/// and a noun.
pub(crate) fn advice(root: &Command, args: &[OsString]) -> Option<String> {
    let mut args = args.iter().skip(1).map_while(|arg| arg.to_str()).peekable();
    // Every flag before the command has a value.
    while let Some(flag) = args.next_if(|arg| arg.starts_with('-')) {
        if !flag.contains('=') {
            args.next();
        }
    }
    let first = args.next()?;
    let second = args.next().filter(|arg| !arg.starts_with('-'));
    let is_command = root.find_subcommand(first).is_some();
    let halves = if is_command {
        None
    } else {
        first.split_once('-')
    };
    let pairs = second
        .map(|second| (first, second))
        .into_iter()
        .chain(halves);
    for (a, b) in pairs {
        let verb_first = || if is_command { None } else { meant(root, a, b) };
        if let Some(name) = meant(root, b, a).or_else(verb_first) {
            return Some(format!(
                "that command is `cluster {name}`\n\n`cluster help {name}` describes it.\n"
            ));
        }
    }
    let commands = about(root, first);
    if commands.is_empty() || is_command && second.is_none() {
        return None;
    }
    let width = commands
        .iter()
        .map(|(_, command)| command.get_name().len())
        .max()
        .unwrap_or_default();
    let lines = commands.iter().map(|(_, command)| {
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        format!("  {:width$}  {about}\n", command.get_name())
    });
    Some(format!(
        "commands begin with their verb; these concern `{first}`:\n\n{}",
        lines.collect::<String>()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(root: &Command, line: &str) -> Option<String> {
        advice(
            root,
            &format!("cluster {line}")
                .split(' ')
                .map(OsString::from)
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn a_noun_with_a_verb_names_the_command() {
        let root = crate::command();
        for (line, name) in [
            ("snapshot create db@monday", "create-snapshot"),
            ("--config c.toml --log=info snap ls", "list-snapshots"),
            ("create volume db", "create-volume"),
            ("volume-destroy db", "delete-volume"),
            ("volumes list --json", "list-volumes"),
            ("snapshot rollback db@monday", "rollback-volume"),
            ("repositories add", "add-repository"),
            ("api-token rm x", "revoke-api-token"),
            ("node list", "list-nodes"),
            ("pool list", "list-pools"),
        ] {
            assert!(
                said(&root, line).is_some_and(|text| text.contains(&format!("`cluster {name}`"))),
                "{line}"
            );
        }
        assert!(
            RELATED
                .iter()
                .all(|(.., name)| root.find_subcommand(name).is_some())
        );
    }

    #[test]
    fn a_noun_alone_lists_its_commands_and_other_mistakes_keep_their_error() {
        let root = crate::command();
        for line in ["snapshot", "snapshots --help", "snapshot frobnicate"] {
            let text = said(&root, line).unwrap();
            assert!(
                text.contains("  delete-snapshot ") && text.contains("  clone-volume "),
                "{text}"
            );
            assert!(!text.contains("create-volume"), "{text}");
        }
        for line in [
            "frobnicate",
            "create-volume",
            "status volume",
            "node --bogus",
            "delete-volume list --bogus",
        ] {
            assert_eq!(said(&root, line), None, "{line}");
        }
    }
}
