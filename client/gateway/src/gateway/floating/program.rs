//! Runs the programs that move an address.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::error::FloatingError;

/// A program that runs longer is killed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Characters of a program's error output that are reported.
const MAX_ERROR: usize = 160;

/// Kills a process group when it is dropped. A script's child could otherwise move an address back
/// to a former owner.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // Its processes may have exited.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Runs a program without a shell, with `variables` added to its environment, and returns its
/// output. A timeout or dropping the future kills the program and its children.
pub(super) async fn run(
    program: &Path,
    args: &[&str],
    variables: &[(&str, String)],
) -> Result<String, FloatingError> {
    let failed = |why: String| FloatingError::ProgramNotRun {
        program: program.display().to_string(),
        why,
    };
    let mut command = tokio::process::Command::new(program);
    command
        .args(args)
        .env("LC_ALL", "C")
        .envs(variables.iter().cloned())
        .process_group(0)
        .kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command
        .spawn()
        .map_err(|error| failed(format!("could not be started: {error}")))?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| failed(format!("did not finish within {} s", TIMEOUT.as_secs())))?
        .map_err(|error| failed(format!("could not be awaited: {error}")))?;
    group.0 = None;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors: String = String::from_utf8_lossy(&output.stderr)
        .trim()
        .chars()
        .take(MAX_ERROR)
        .collect();
    Err(FloatingError::ProgramFailed {
        program: program.display().to_string(),
        status: output.status,
        errors,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn wait_for<T>(what: &str, done: impl Fn() -> Option<T>) -> T {
        for _ in 0..3_000 {
            if let Some(value) = done() {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("timed out waiting for {what}");
    }

    #[tokio::test]
    async fn program_runs_in_the_c_locale() {
        assert_eq!(
            run(Path::new("sh"), &["-c", r#"echo "$LC_ALL""#], &[])
                .await
                .unwrap(),
            "C\n"
        );
    }

    #[tokio::test]
    async fn cancelled_program_takes_its_children_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let variables = [("FILE", file.display().to_string())];
        let started = wait_for("the child", || {
            std::fs::read_to_string(&file)
                .ok()
                .filter(|pid| pid.ends_with('\n'))
        });
        let pid = tokio::select! {
            result = run(Path::new("sh"), &["-c", r#"sleep 120 & echo $! >"$FILE"; wait"#], &variables) => panic!("{result:?}"),
            pid = started => pid,
        };
        // A zombie has no program.
        wait_for("the child's end", || {
            std::fs::read_link(format!("/proc/{}/exe", pid.trim())).err()
        })
        .await;
    }
}
