//! Turns the configuration files in a host's report into facts, with the reader that the daemons use.

use toml::{Table, Value};

use crate::failure::{Failure, Outcome};
use crate::upgrade::package::value;

/// Replaces each line `config PATH HEXADECIMAL` with the lines that [`Facts`](super::facts::Facts)
/// reads.
pub(super) fn interpret(host: &str, report: &str) -> Outcome<String> {
    let mut lines = Vec::new();
    for line in report.lines() {
        let file = value(line, "config").and_then(|rest| rest.rsplit_once(' '));
        let Some((path, digits)) = file.filter(|(path, _)| path.ends_with(".toml")) else {
            lines.push(line.to_owned());
            continue;
        };
        let table = parse(digits).map_err(|why| {
            Failure::new(format!("cannot read {path} on {host}: {why}")).next(format!(
                "correct it; `md99 check-config {path}` there shows the place"
            ))
        })?;
        lines.extend(facts(path, &table));
    }
    Ok(lines.join("\n"))
}

fn parse(digits: &str) -> Result<Table, String> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    let bytes = bytes.ok_or("its copy in the report is damaged")?;
    let text = proto_base::typed::read_from(&bytes[..]).map_err(|error| error.to_string())?;
    toml::from_str(&text).map_err(|error| error.message().to_owned())
}

fn facts(path: &str, table: &Table) -> Vec<String> {
    let mut facts = Vec::new();
    let mut add = |prefix: &str, found: Option<&Value>| {
        if let Some(text) = found.and_then(Value::as_str).filter(|it| !it.is_empty()) {
            facts.push(format!("{prefix}{}", proto_base::text::printable(text)));
        }
    };
    match path.rsplit('/').next() {
        Some("cluster.toml") => add("cluster ", table.get("id")),
        Some("node.toml" | "gateway.toml") => {
            add("name ", table.get("name"));
            add("listen ", table.get("control_listen"));
            add("listen ", table.get("listen"));
            add("portal ", table.get("portal"));
            let pools = table.get("pools").and_then(Value::as_array);
            for pool in pools.into_iter().flatten() {
                add("pool lvm:", pool.get("lvm"));
                add("pool ", pool.get("path"));
            }
        }
        _ => {}
    }
    if table.get("role").and_then(Value::as_str) == Some("witness") {
        facts.push("has witness".into());
    }
    facts
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// The facts about a file, by way of `host.sh`.
    fn facts_of(name: &str, bytes: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), bytes).unwrap();
        let script = format!("{}\nconfig '{name}'; echo end", include_str!("host.sh"));
        let mut sh = Command::new("sh");
        let output = sh.args(["-ec", &script]).current_dir(&dir).output();
        let report = String::from_utf8(output.unwrap().stdout).unwrap();
        interpret("h1", &report).map_err(|failure| failure.cause().to_owned())
    }

    #[test]
    fn a_file_gives_the_same_facts_however_it_is_typed_and_saved() {
        let written = "name = \"n1\"\ncontrol_listen = \"10.0.0.1:7400\"\n\
            [[pools]]\nname = \"a\"\nlvm = \"vg\"\n[[pools]]\nname = \"b\"\npath = \"/größe\"\n";
        let typed = "  name='n1' # was \"n0\"\ncontrol_listen = \"10.0.0.1:7400\"\n\
            pools = [{name = 'a', lvm = 'vg'}, {name = 'b', path = '/größe'}]";
        for text in [written, typed] {
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf_16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), windows.as_bytes(), &utf_16] {
                assert_eq!(
                    facts_of("node.toml", bytes).unwrap(),
                    "name n1\nlisten 10.0.0.1:7400\npool lvm:vg\npool /größe\nend"
                );
            }
        }
    }

    #[test]
    fn other_files_show_the_cluster_and_a_witness() {
        for (name, text, expected) in [
            ("cluster.toml", "id = 'c1'\nname = 'x'", "cluster c1\nend"),
            (
                "w 1.toml",
                "name = 'x'\nrole = 'witness'",
                "has witness\nend",
            ),
            ("gateway.toml", "", "end"),
        ] {
            assert_eq!(facts_of(name, text.as_bytes()).unwrap(), expected);
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_is_not_taken_for_an_empty_one() {
        for bytes in [&b"name = 'M\xfcller'"[..], b"name = "] {
            let error = facts_of("node.toml", bytes).unwrap_err();
            assert!(
                error.starts_with("cannot read node.toml on h1: "),
                "{error}"
            );
        }
    }
}
