//! Reduces the output of a failed `md99` command on a host to one cause and one step.

use proto_cluster::cluster::ReasonCode;
use serde::Deserialize;

use crate::failure::{Failure, Outcome};
use crate::upgrade::package::value;

/// The key of the line in which `ask` of `host.sh` prints a failed command's JSON.
const KEY: &str = "failed-with";

/// `init` and `join` print an error, and `check-network` prints findings.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document {
    error: Option<HostError>,
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct HostError {
    message: String,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Finding {
    code: ReasonCode,
    cause: String,
    next: Option<String>,
}

/// Returns `said`, the output of a script on `host`, unless it reports a failed command.
pub(super) fn check(host: &str, said: String) -> Outcome<String> {
    let Some(json) = value(&said, KEY) else {
        return Ok(said);
    };
    let Document { error, findings } = serde_json::from_str(json).unwrap_or_default();
    if let Some(HostError { message, next }) = error {
        let next = next.map(|next| format!("on {host}, {next}"));
        return Err(failure(message, next));
    }
    // A broken link explains why a daemon has not answered, so it is the better cause.
    let is_symptom = |finding: &&Finding| finding.code == ReasonCode::Unanswered;
    if let Some(finding) = findings.iter().min_by_key(is_symptom) {
        let mut cause = finding.cause.clone();
        if findings.len() > 1 {
            cause += &format!(
                "; `cluster check-network` on {host} lists all {} findings",
                findings.len()
            );
        }
        return Err(failure(cause, finding.next.clone()));
    }
    // The command has crashed, or has failed before it had a document.
    let lines = said.lines().filter(|line| !line.starts_with(KEY));
    let all = lines.collect::<Vec<_>>().join(" ");
    let cause = match value(&said, "error:") {
        Some(cause) => cause,
        None if all.is_empty() => "it ended without a message",
        None => &all,
    };
    Err(Failure::new(format!("md99 failed on {host}: {cause}")))
}

fn failure(cause: String, next: Option<String>) -> Failure {
    match next {
        Some(next) => Failure::new(cause).next(next),
        None => Failure::new(cause),
    }
}

/// Ends the advice with the repetition of `bootstrap`, in place of that of a host's command.
pub(super) fn advise_repeating(failure: Failure) -> Failure {
    let advice = failure.advice().unwrap_or_default();
    let first = advice
        .trim_end_matches("then repeat the command")
        .trim_end_matches([',', ';', ' ']);
    let first = if first.is_empty() {
        "remove that cause"
    } else {
        first
    };
    failure.next(format!(
        "{first}; then repeat this command, which continues where it stopped"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn printed(said: &str) -> String {
        advise_repeating(check("server1", said.to_owned()).unwrap_err()).to_string()
    }

    #[test]
    fn a_hosts_error_loses_its_progress_lines_and_keeps_its_step() {
        let next = "see `journalctl`, then repeat the command";
        let error = json!({"error": {"code": "usage", "message": "it broke", "next": next}});
        let said = format!("waiting: a\nerror: it broke\n  next: {next}\n{KEY} {error}\n");
        assert_eq!(
            printed(&said),
            "it broke\n  next: on server1, see `journalctl`; \
             then repeat this command, which continues where it stopped"
        );
        assert_eq!(check("server1", said).unwrap_err().status(), 1);
    }

    #[test]
    fn a_broken_link_is_preferred_to_the_silence_that_it_causes() {
        let silent = json!({"code": ReasonCode::Unanswered, "cause": "silent", "next": "wait"});
        let cut = json!({"code": ReasonCode::LinkBroken, "cause": "cut", "next": "mend it"});
        let document = json!({"ok": false, "findings": [silent, silent, cut]});
        assert_eq!(
            printed(&format!("error: faults\n{KEY} {document}\n")),
            "cut; `cluster check-network` on server1 lists all 3 findings\n  \
             next: mend it; then repeat this command, which continues where it stopped"
        );
    }

    #[test]
    fn a_command_without_a_document_still_fails() {
        for (said, cause) in [
            ("error: no quorum\n  next: start\n", "no quorum"),
            ("Killed\n", "Killed"),
            ("", "it ended without a message"),
        ] {
            let failure = check("server1", format!("{said}{KEY} \n")).unwrap_err();
            assert_eq!(failure.cause(), format!("md99 failed on server1: {cause}"));
        }
    }
}
