//! libiscsi's conformance suite, `iscsi-test-cu`.
//!
//! Each suite gets its own process, because a test that fails can damage later ones in the same
//! process. A test that the tool calls "passed" counts as skipped if it printed `[SKIPPED]`, and
//! one without a result counts as failed.

use std::collections::BTreeMap;
use std::process::Command;

use crate::support::*;

const TOOL: &str = "iscsi-test-cu";
const MAX_SKIPPED: usize = 25;
/// A known difference, which is not run. The test fails if its overwrite ends within 3 s. Otherwise
/// it never ends: it sleeps through the target's pings, logs in again for each poll, and takes the
/// new session's unit attention for an error.
const NEEDS_SLOW_SANITIZE: &str = "Sanitize.Reset";
/// Tests that fail because they expect what SBC forbids. The first asks for the status of LBA 9,
/// and expects a descriptor that begins at LBA 16. The second sends a pattern of FFh with UNMAP,
/// and expects to read zeroes.
const CONTRADICT_SBC: [&str; 2] = ["GetLBAStatus.UnmapSingle", "WriteSame10.UnmapUntilEnd"];

/// The tests that may be skipped, by the start of their names, and the words with which the manual
/// says why.
const NOT_OFFERED: &[(&str, &str)] = &[
    ("WriteAtomic16.", "WRITE ATOMIC"),
    ("PreventAllow.", "Removable media"),
    ("NoMedia.", "Removable media"),
    ("StartStopUnit.", "Removable media"),
    ("Sanitize.CryptoErase", "CRYPTOGRAPHIC ERASE"),
    ("Sanitize.Readonly", "CRYPTOGRAPHIC ERASE"),
    ("Sanitize.Reservations", "CRYPTOGRAPHIC ERASE"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    Skipped,
    /// With the test's messages about failures.
    Failed(String),
}

type Verdicts = BTreeMap<String, Verdict>;

/// Runs the tool. On a busy machine, one suite can take minutes against an unoptimised build.
fn tool(args: &[&str]) -> String {
    stdout(
        &Command::new("timeout")
            .args(["600", TOOL])
            .args(args)
            .output()
            .expect("the tool starts"),
    )
}

/// Judges the part of the log that belongs to one test.
fn judge(log: &str) -> Verdict {
    let ends =
        |line: &str, word: &str| line.starts_with(word) || line.contains(&format!("...{word}"));
    let mut before_pass = log.lines().take_while(|line| !ends(line, "passed"));
    if log.lines().any(|line| ends(line, "FAILED")) || !log.lines().any(|line| ends(line, "passed"))
    {
        let messages = log
            .lines()
            .filter(|line| line.contains("FAILED") || line.contains(".c:"));
        Verdict::Failed(messages.take(4).collect::<Vec<_>>().join("\n"))
    } else if before_pass.any(|line| line.contains("[SKIPPED]")) {
        Verdict::Skipped
    } else {
        Verdict::Passed
    }
}

/// Runs the tests that `pattern`, a suite or a test, selects from `tests`.
fn run(tests: &[String], pattern: &str, urls: &[String]) -> Verdicts {
    let selection = format!("ALL.{pattern}");
    let args = ["--dataloss", "--allow-sanitize", "-V", "-t", &selection];
    let log = tool(
        &args
            .into_iter()
            .chain(urls.iter().map(String::as_str))
            .collect::<Vec<_>>(),
    );
    let log = log.split("\nRun Summary").next().unwrap_or_default();
    let selected = tests.iter().filter_map(|test| {
        let (suite, name) = test
            .split_once('.')
            .filter(|(suite, _)| *suite == pattern || test == pattern)?;
        let own = log
            .split("\n  Test: ")
            .find(|part| part.starts_with(&format!("{name} ")));
        Some((format!("{suite}.{name}"), judge(own.unwrap_or_default())))
    });
    selected.collect()
}

/// Which of three volumes a suite or test uses. Their shares take about equally long.
fn lane_of(pattern: &str) -> usize {
    match pattern {
        _ if ["Sanitize", "Verify", "MultipathIO"]
            .iter()
            .any(|start| pattern.starts_with(start)) =>
        {
            0
        }
        _ if pattern < "U" => 1,
        _ => 2,
    }
}

/// Creates a volume on both gateways, and returns the owner's URL and the partner's.
fn create(cluster: &TestCluster, name: &str, flags: &[&str]) -> Vec<String> {
    let args = [
        "create-volume",
        name,
        "--size",
        "64MiB",
        "--gateway",
        "gateway-1",
        "--gateway",
        "gateway-2",
    ];
    cluster.ok(&[&args, flags].concat());
    let url = |gateway| {
        format!(
            "iscsi://{}/{}/0",
            cluster.portal(gateway),
            client::iscsi::iqn(name)
        )
    };
    ["gateway-1", "gateway-2"].map(url).into()
}

#[test]
fn libiscsi_suite_passes_at_the_owner() {
    check_suite(0, None);
}

#[test]
fn libiscsi_suite_passes_at_the_partner_with_a_dead_node() {
    check_suite(1, Some("node-2"));
}

/// Runs the whole suite. Most tests use only the first URL, which is that of the gateway with the
/// index `first`.
fn check_suite(first: usize, dead_node: Option<&str>) {
    if !have(TOOL) {
        return;
    }
    let listed = tool(&["-l"]);
    let names = listed
        .lines()
        .filter_map(|line| line.strip_prefix("ALL."))
        .filter(|name| name.contains('.'));
    let tests: Vec<String> = names
        .filter(|name| *name != NEEDS_SLOW_SANITIZE)
        .map(str::to_owned)
        .collect();
    assert!(tests.len() > 200, "{listed}");
    let (sanitize, others): (Vec<_>, Vec<_>) =
        tests.iter().partition(|test| test.starts_with("Sanitize."));
    // With two URLs, `Sanitize.Reservations` leaves a RESERVE on its second session, so those tests
    // each get a process.
    let mut patterns: Vec<_> = sanitize.iter().map(|test| test.as_str()).collect();
    patterns.extend(others.iter().filter_map(|test| test.split('.').next()));
    patterns.dedup();

    // The suite sends some 55,000 commands, mostly one at a time, so the disk must not be in their
    // way.
    let cluster = TestCluster::three_nodes(&["--gateways", "2", "--io", "buffered"]);
    // Several tests sleep, so three volumes are tested at once.
    let volumes = ["one", "two", "three"].map(|name| create(&cluster, name, &[]));
    let protected = create(&cluster, "protected", &["--read-only"]);
    if let Some(node) = dead_node {
        cluster.kill(node);
    }
    let work = &|lane: usize| {
        let mut verdicts = Verdicts::new();
        for pattern in patterns
            .iter()
            .copied()
            .filter(|pattern| lane_of(pattern) == lane)
        {
            let urls = if pattern == "ReadOnly" {
                &protected
            } else {
                &volumes[lane]
            };
            let urls = [urls[first].clone(), urls[1 - first].clone()];
            if pattern == "MultipathIO" {
                // One of its tests expects zeroes in a block that it does not initialise.
                run(&tests, "Sanitize.BlockErase", &urls);
            }
            verdicts.extend(run(&tests, pattern, &urls));
        }
        verdicts
    };
    let verdicts: Verdicts = std::thread::scope(|scope| {
        let workers = [0, 1, 2].map(|lane| scope.spawn(move || work(lane)));
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap())
            .collect()
    });
    assert_eq!(verdicts.len(), tests.len());

    let manual = include_str!("../../../docs/scsi.md")
        .split("## Not offered")
        .nth(1)
        .expect("the manual lists them");
    for difference in CONTRADICT_SBC.iter().chain([&NEEDS_SLOW_SANITIZE]) {
        assert!(
            manual.contains(&format!("| `{difference}` |")),
            "the manual does not list {difference}"
        );
    }
    let is_excused = |test: &str| {
        NOT_OFFERED
            .iter()
            .any(|(start, why)| test.starts_with(start) && manual.contains(why))
    };
    let wrong = verdicts.iter().filter(|(test, verdict)| match verdict {
        Verdict::Passed => false,
        Verdict::Skipped => !is_excused(test),
        Verdict::Failed(_) => !CONTRADICT_SBC.contains(&test.as_str()),
    });
    assert_eq!(wrong.collect::<Vec<_>>(), []);
    let skipped = verdicts
        .values()
        .filter(|verdict| **verdict == Verdict::Skipped)
        .count();
    assert!(skipped <= MAX_SKIPPED, "{skipped} tests were skipped");
}
