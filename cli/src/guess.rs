//! Answers an unknown command with the ones that may be meant. That includes command lines that
//! begin with a noun, as those of `zfs`, `rbd` and `linstor` do.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::help::GROUPS;

/// An error names no more commands than this.
const MAX_SUGGESTIONS: usize = 3;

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
    ("key", "show", "list-keys"),
    ("share", "resize", "resize-volume"),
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

pub(crate) fn singular(noun: &str) -> String {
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

/// The arguments from the command on.
pub(crate) fn words(args: &[OsString]) -> Vec<&str> {
    let mut args = args.iter().skip(1).map_while(|arg| arg.to_str()).peekable();
    // Every flag before the command has a value.
    while let Some(flag) = args.next_if(|arg| arg.starts_with('-')) {
        if !flag.contains('=') {
            args.next();
        }
    }
    args.collect()
}

/// Improves the parser's error, if it is about the command.
pub(crate) fn improve(root: &Command, args: &[OsString], mut error: clap::Error) -> clap::Error {
    let words = words(args);
    if let ["help", rest @ ..] = &words[..]
        && let Some(first) = rest.first()
        && !first.starts_with('-')
        && root.find_subcommand(first).is_none()
    {
        // The parser suggests nothing after `help`.
        let args = Vec::from_iter(["cluster"].iter().chain(rest).map(OsString::from));
        if let Err(error) = root.clone().try_get_matches_from(&args) {
            return improve(root, &args, error);
        }
    }
    if let Some(text) = advice(root, args) {
        return clap::Error::raw(ErrorKind::InvalidSubcommand, text);
    }
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned()
    else {
        return error;
    };
    let similar = match error.remove(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names,
        Some(ContextValue::String(name)) => vec![name],
        _ => Vec::new(),
    };
    let parent = words.first().and_then(|word| root.find_subcommand(word));
    let names = suggestions(parent.unwrap_or(root), &typed, &similar);
    if !names.is_empty() {
        error.insert(
            ContextKind::SuggestedSubcommand,
            ContextValue::Strings(names),
        );
    }
    error
}

/// The public commands that begin with `typed` or with a verb that means it, the everyday ones
/// first. If there is none, the best of `similar`, which the parser sorts from worst to best.
fn suggestions(parent: &Command, typed: &str, similar: &[String]) -> Vec<String> {
    let mut public = Vec::from_iter(parent.get_subcommands().filter(|it| !it.is_hide_set()));
    public.sort_by_key(|command| command.get_display_order());
    let public = Vec::from_iter(public.into_iter().map(Command::get_name));
    let has_verb = |name: &str| {
        name.split_once('-')
            .is_some_and(|(verb, _)| means(typed, verb))
    };
    let mut names = public.clone();
    names.retain(|name| name.starts_with(typed) || has_verb(name));
    names.sort_by_key(|name| !name.starts_with(typed));
    if names.is_empty() {
        names.extend(similar.iter().rev().map(String::as_str));
        names.retain(|name| public.contains(name));
    }
    let best = names.into_iter().take(MAX_SUGGESTIONS);
    best.map(str::to_owned).collect()
}

/// What to say instead of the parser's error, if the arguments begin with a noun, or with a verb
/// and a noun.
fn advice(root: &Command, args: &[OsString]) -> Option<String> {
    let mut args = words(args).into_iter();
    let first = args.next()?;
    let second = args.next().filter(|arg| !arg.starts_with('-'));
    let is_command = root.get_subcommands().any(|it| it.get_name() == first);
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
    let mut commands = about(root, first);
    if commands.is_empty() || is_command && second.is_none() {
        return None;
    }
    commands.sort_by_key(|(verb, command)| {
        let rank = ["list", "create", "show"]
            .iter()
            .position(|it| means(verb, it));
        (rank.unwrap_or(usize::MAX), command.get_display_order())
    });
    commands.truncate(MAX_SUGGESTIONS);
    let best = commands[0].1.get_name();
    let topic = GROUPS.iter().find(|it| it.commands.contains(&best))?.topic;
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
        "commands begin with their verb; these concern `{first}`:\n\n{}\n`cluster help {topic}` lists more.\n",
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

    fn parsed(line: &str) -> Result<crate::Cli, clap::Error> {
        let args = ["cluster"].into_iter().chain(line.split(' '));
        crate::parse(&Vec::from_iter(args.map(OsString::from)))
    }

    fn suggested(line: &str) -> Vec<String> {
        let error = parsed(line).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
        match error.get(ContextKind::SuggestedSubcommand) {
            Some(ContextValue::Strings(names)) => names.clone(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn the_best_suggestion_comes_first() {
        for (line, best) in [
            ("create-volum", "create-volume"),
            ("craete-volume db", "create-volume"),
            ("help create-volum", "create-volume"),
            ("--log warn stauts", "status"),
            ("list", "list-volumes"),
            ("rm", "delete-volume"),
            ("dev donw", "down"),
        ] {
            assert_eq!(suggested(line)[0], best, "{line}");
        }
    }

    #[test]
    fn no_mistyped_command_gets_more_than_three_suggestions_or_a_hidden_one() {
        let root = crate::command();
        for name in root.get_subcommands().map(Command::get_name) {
            let names = suggested(&format!("{name}x"));
            assert!(names.len() <= MAX_SUGGESTIONS, "{name}: {names:?}");
            for name in names {
                let is_hidden = root
                    .find_subcommand(&name)
                    .is_some_and(Command::is_hide_set);
                assert!(!is_hidden, "{name}");
            }
        }
    }

    #[test]
    fn the_words_of_other_programs_run_a_command() {
        use crate::Command::{ListPools, ListVolumes, Status, Version};

        let command = |line| parsed(line).unwrap().command;
        assert!(matches!(command("health --check"), Status(_)));
        assert!(matches!(command("ls --json"), ListVolumes(_)));
        assert!(matches!(command("df"), ListPools(_)));
        assert!(matches!(command("version"), Version));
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
            ("ls snapshots", "list-snapshots"),
            ("share rm media", "delete-share"),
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
                text.contains("  create-snapshot ") && text.contains("`cluster help snapshots`"),
                "{text}"
            );
            assert_eq!(text.matches("\n  ").count(), MAX_SUGGESTIONS, "{text}");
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
