//! Holds the commands and the REST API to the tables in `docs/design/interfaces.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde_json::Value;

static PAGE: LazyLock<String> = LazyLock::new(|| {
    std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/design/interfaces.md"
    ))
    .unwrap()
});

/// The backquoted words in the first two cells of each row of the table under `heading`.
fn table(heading: &str) -> Vec<[Vec<&'static str>; 2]> {
    let section = PAGE
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .expect(heading);
    let rows = section
        .lines()
        .filter(|line| line.starts_with('|'))
        .skip(2)
        .map(|row| {
            let mut cells = row
                .split('|')
                .skip(1)
                .map(|cell| cell.split('`').skip(1).step_by(2).collect());
            [cells.next().unwrap(), cells.next().unwrap()]
        });
    rows.collect()
}

/// Each route, as `METHOD /path`, with the names of its query parameters and of its body's fields.
fn routes(document: &Value) -> BTreeMap<String, BTreeSet<String>> {
    let mut routes = BTreeMap::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let query = operation["parameters"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| it["in"] == "query");
            let mut names: BTreeSet<String> = query
                .map(|it| it["name"].as_str().unwrap().to_owned())
                .collect();
            let body =
                operation["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str();
            let fields =
                body.and_then(|schema| document.pointer(&schema[1..])?["properties"].as_object());
            names.extend(fields.into_iter().flat_map(|fields| fields.keys().cloned()));
            routes.insert(format!("{} {path}", method.to_uppercase()), names);
        }
    }
    routes
}

/// Whether the field is the flag's name, perhaps with a unit, or stands beside the flag in the
/// table of other names.
fn corresponds(flag: &str, field: &str, renamed: &[[Vec<&str>; 2]]) -> bool {
    let units = ["", "_bytes", "_ms", "_unix_ms", "_secs"];
    field
        .strip_prefix(&flag.trim_start_matches("--").replace('-', "_"))
        .is_some_and(|unit| units.contains(&unit))
        || renamed
            .iter()
            .any(|[flags, fields]| flags.contains(&flag) && fields.contains(&field))
}

#[test]
fn every_command_flag_route_and_field_has_its_counterpart_or_a_stated_reason() {
    let root = crate::command();
    let routes = routes(&cli_web::openapi());
    let operations = table("Operations");
    let renamed = table("Other names");
    let exceptions: Vec<&str> = table("Exceptions")
        .into_iter()
        .flat_map(|[words, _]| words)
        .collect();
    let mut gaps = Vec::new();
    let mut used_exceptions = BTreeSet::new();
    let mut note = |word: &str, of: &str, gap: String| {
        let qualified = format!("{of} {word}");
        match exceptions
            .iter()
            .find(|known| **known == word || **known == qualified)
        {
            Some(known) => drop(used_exceptions.insert(*known)),
            None => gaps.push(gap),
        }
    };
    // The flags and arguments of the commands that each route stands for.
    let mut offered: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for command in root
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = command.get_name();
        let Some([_, paths]) = operations
            .iter()
            .find(|[commands, _]| commands.contains(&name))
        else {
            note(name, "", format!("the command {name} has no route"));
            continue;
        };
        let fields: Vec<&String> = paths
            .iter()
            .flat_map(|path| routes.get(*path).expect(path))
            .collect();
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let word = arg
                .get_long()
                .map_or_else(|| arg.get_id().to_string(), |long| format!("--{long}"));
            if !arg.is_positional()
                && !fields
                    .iter()
                    .any(|field| corresponds(&word, field, &renamed))
            {
                note(
                    &word,
                    name,
                    format!("{name} {word} has no field in {paths:?}"),
                );
            }
            for path in paths.iter() {
                offered.entry(path).or_default().push(word.clone());
            }
        }
    }
    for (route, fields) in &routes {
        if !operations
            .iter()
            .any(|[_, paths]| paths.contains(&route.as_str()))
        {
            note(route, "", format!("the route {route} has no command"));
            continue;
        }
        let flags = offered.remove(route.as_str()).unwrap_or_default();
        let is_paging =
            |field: &str| route.starts_with("GET ") && ["limit", "after"].contains(&field);
        for field in fields.iter().filter(|field| !is_paging(field)) {
            if !flags.iter().any(|flag| corresponds(flag, field, &renamed)) {
                note(field, route, format!("{field} of {route} has no flag"));
            }
        }
    }
    gaps.extend(
        exceptions
            .iter()
            .filter(|it| !used_exceptions.contains(*it))
            .map(|it| format!("{it} needs no exception")),
    );
    assert!(
        gaps.is_empty(),
        "close these gaps, or change docs/design/interfaces.md:\n{}",
        gaps.join("\n")
    );
}
