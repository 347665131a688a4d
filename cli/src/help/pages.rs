//! The texts of `--help`, `help TOPIC` and `help --all`, and the order of a command's flags.

use std::ffi::OsString;
use std::fmt::Write;

use clap::Command;

use super::{EVERYDAY, GROUPS, Group, WIDTH, members, with_everyday};
use crate::guess;

const ONE_COMMAND: &str = "`cluster help COMMAND` describes one command.";

/// The flags that `-h` shows, in this order, for the commands that have too many for one screen.
const COMMON_FLAGS: &[(&str, &[&str])] = &[
    (
        "create-volume",
        &[
            "size",
            "replicas",
            "ha",
            "protocol",
            "class",
            "encrypt",
            "label",
            "if-not-exists",
            "json",
        ],
    ),
    (
        "create-share",
        &[
            "size",
            "floating-ip",
            "allow",
            "trust-root",
            "existing",
            "replicas",
            "no-ha",
            "if-not-exists",
            "json",
        ],
    ),
    (
        "clone-volume",
        &[
            "size",
            "replicas",
            "ha",
            "no-export",
            "label",
            "if-not-exists",
            "json",
        ],
    ),
    (
        "import-image",
        &[
            "size", "snapshot", "yes", "replicas", "ha", "encrypt", "json",
        ],
    ),
];

/// The template of `--help`. clap would list every command, under a single heading.
pub(super) fn overview(root: &Command) -> String {
    let heading = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = name_width(&EVERYDAY);
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    text += &list(root, &EVERYDAY, width);
    let _ = writeln!(text, "\n{heading}Topics:{heading:#}");
    for Group { topic, title, .. } in GROUPS {
        let _ = writeln!(text, "  {literal}{topic:width$}{literal:#}  {title}");
    }
    let _ = write!(text, "\n{heading}Options:{heading:#}\n{{options}}\n\n");
    text + "`cluster help TOPIC` lists a topic's commands, and `cluster help --all` all.\n"
        + ONE_COMMAND
}

/// The answer to `help TOPIC` or `help --all`, if the arguments are one of these. The parser knows
/// only `help COMMAND`.
pub(crate) fn requested(root: &Command, args: &[OsString]) -> Option<clap::Error> {
    let ["help", word] = guess::words(args)[..] else {
        return None;
    };
    let groups: Vec<&Group> = if word == "--all" {
        GROUPS.iter().collect()
    } else if root.find_subcommand(word).is_none() {
        vec![with_everyday().find(|group| guess::singular(group.topic) == guess::singular(word))?]
    } else {
        return None;
    };
    let width = groups.iter().map(|group| name_width(group)).max()?;
    let lists = groups.iter().map(|group| list(root, group, width) + "\n");
    let page = Command::new("cluster").help_template(lists.collect::<String>() + ONE_COMMAND);
    // The parser prints it like any other help, with styles only on a terminal.
    page.try_get_matches_from(["cluster", "--help"]).err()
}

fn name_width(group: &Group) -> usize {
    let widths = group.commands.iter().map(|name| name.len());
    widths.max().unwrap_or_default()
}

/// The group's title, and a line for each of its commands.
fn list(root: &Command, group: &Group, name_width: usize) -> String {
    let heading = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let indent = name_width + 4;
    let mut text = format!("{heading}{}:{heading:#}\n", group.title);
    for command in members(root, group) {
        let name = command.get_name();
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        let about = wrap(&about, WIDTH - indent).join(&format!("\n{:indent$}", ""));
        let _ = writeln!(text, "  {literal}{name:name_width$}{literal:#}  {about}");
    }
    text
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

/// Leaves a command's rarer flags to `--help`, which lists them after the common ones.
pub(super) fn common_flags_first(command: Command) -> Command {
    let name = command.get_name();
    let Some((_, common)) = COMMON_FLAGS.iter().find(|(known, _)| *known == name) else {
        return command;
    };
    let rest = format!("These are the common options. `cluster {name} --help` lists all.");
    let command = command.after_help(rest).after_long_help("");
    command.mut_args(|arg| {
        let Some(flag) = arg.get_long() else {
            return arg;
        };
        if let Some(position) = common.iter().position(|known| *known == flag) {
            return arg.display_order(position);
        }
        // A man page describes such a flag only by its long help.
        let help = arg.get_long_help().or(arg.get_help()).cloned();
        arg.long_help(help.unwrap_or_default())
            .hide_short_help(true)
            .help_heading("Further options")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(line: &str) -> String {
        let args = Vec::from_iter(line.split(' ').map(OsString::from));
        let help = crate::parse(&args).unwrap_err();
        assert_eq!(help.exit_code(), 0, "{line}: {help}");
        help.to_string()
    }

    fn has_entry(help: &str, name: &str) -> bool {
        help.contains(&format!("\n  {name} "))
    }

    #[test]
    fn help_has_the_everyday_commands_and_the_topics_in_50_lines() {
        let narrow = crate::command().term_width(80).render_help().to_string();
        let pages = ["cluster --help", "cluster -h", "cluster help"].map(printed);
        for help in pages.iter().chain([&narrow]) {
            assert!(help.lines().count() <= 50, "{help}");
            assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
            assert!(
                help.contains("Everyday commands:\n  status ") && help.contains("--config"),
                "{help}"
            );
            let topics = GROUPS.iter().map(|group| &group.topic);
            for name in EVERYDAY.commands.iter().chain(topics) {
                assert!(has_entry(help, name), "{name} is not in: {help}");
            }
        }
    }

    #[test]
    fn a_topic_lists_its_own_commands_and_all_lists_every_one() {
        let all = printed("cluster --log warn help --all");
        assert!(all.lines().all(|line| line.len() <= WIDTH), "{all}");
        for group in GROUPS {
            let page = printed(&format!("cluster help {}", group.topic));
            assert!(page.starts_with(group.title), "{page}");
            for name in GROUPS.iter().flat_map(|group| group.commands) {
                assert_eq!(
                    has_entry(&page, name),
                    group.commands.contains(name),
                    "{name}: {page}"
                );
                assert!(has_entry(&all, name), "{name} is not in: {all}");
            }
        }
        assert_eq!(
            printed("cluster help snapshot"),
            printed("cluster help snapshots")
        );
        assert!(printed("cluster help dev up").contains("Usage: cluster dev up"));
        assert!(printed("cluster help node").contains("Usage: cluster node"));
    }

    #[test]
    fn short_help_has_the_common_flags_and_long_help_adds_the_rest() {
        for (name, common) in COMMON_FLAGS {
            let short = printed(&format!("cluster {name} -h"));
            let flags = short
                .lines()
                .filter_map(|line| line.strip_prefix("      --")?.split(' ').next());
            assert_eq!(Vec::from_iter(flags.take(common.len())), *common, "{short}");
            assert!(
                short.lines().count() <= 40 && !short.contains("--chunk-size"),
                "{short}"
            );
            let long = printed(&format!("cluster {name} --help"));
            assert!(
                long.find("--json").unwrap() < long.find("--chunk-size").unwrap(),
                "{long}"
            );
        }
    }
}
