//! Runs `lvm` commands: without a shell or a terminal, one at a time, and with a time limit.

use std::ffi::OsString;
use std::io;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::sync::{Mutex, OnceCell};

use super::plan::{NewVolume, Step};
use super::report::{self, Report};
use super::tags::{self, Owner};
use super::target::Target;

/// A command that runs for longer gets SIGTERM and counts as failed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Most characters of LVM's error output that an error keeps.
const MAX_MESSAGE_CHARS: usize = 300;
/// LVM raises its own priority to -18 by default, and would take a busy processor from the data threads and raft.
const NORMAL_PRIORITY: &str = "activation/process_priority=0";
/// A filter that rejects the iSCSI disks of md99 volumes.
const REJECT_MD99_DISKS: &str = r#"["r|^/dev/disk/by-path/.*io[.]md99:|"]"#;

/// Why an LVM command did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LvmError {
    #[error("the lvm command is not in PATH: install the lvm2 package and run the node as root")]
    NotInstalled,
    #[error("LVM needs root, and the node runs as user {0}: run it as root")]
    NotRoot(u32),
    #[error("volume group {0} does not exist: check the name with `vgs`, or create it with `vgcreate {0} DISK...`")]
    NoGroup(String),
    #[error("`lvm {command}` has not finished after {seconds} s: look for a hung disk with `dmesg`")]
    Timeout { command: String, seconds: u64 },
    #[error("`lvm {command}` failed: {message}")]
    Failed { command: String, message: String },
}

/// The LVM commands for one volume group.
#[derive(Debug)]
pub struct Lvm {
    target: Target,
    program: OsString,
    timeout: Duration,
    /// Locked until the previous command has exited, so that hung commands do not pile up.
    running: Arc<Mutex<()>>,
    /// The value of `--config` for every command.
    overrides: OnceCell<String>,
}

impl Lvm {
    /// Uses the `lvm` in `PATH`.
    pub fn new(target: Target) -> Self {
        Self { target, program: "lvm".into(), timeout: TIMEOUT, running: Arc::default(), overrides: OnceCell::new() }
    }

    /// Reports the whole volume group with one command.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn report(&self) -> Result<Report, LvmError> {
        let mut args = vec!["--reportformat", "json", "--units", "b", "--nosuffix", "--binary"];
        for (part, fields) in report::FIELDS {
            args.extend(["--configreport", part, "-o", fields]);
        }
        args.push(self.target.group());
        let json = self.run("fullreport", args).await?;
        Report::parse(&json).map_err(|error| failed("fullreport", &format!("unexpected output: {error}")))
    }

    /// The names (`VG/LV`) of the logical volumes with this tag, in any volume group of the host.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn find_anywhere(&self, tag: &str) -> Result<Vec<String>, LvmError> {
        let json = self.run("lvs", ["--reportformat", "json", "-o", "lv_full_name", &format!("@{tag}")]).await?;
        report::full_names(&json).map_err(|error| failed("lvs", &format!("unexpected output: {error}")))
    }

    /// Creates and activates a replica's logical volume. The tags are part of the same metadata update.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn create(&self, new: &NewVolume, owner: Owner, unformatted: bool) -> Result<(), LvmError> {
        let (name, size) = (tags::volume_name(new.replica), format!("{}b", new.bytes));
        let tags = owner.tags(new.replica);
        let mut args = vec!["--yes", "--activate", "y", "--name", &name];
        for tag in tags.iter().map(String::as_str).chain(unformatted.then_some(tags::UNFORMATTED)) {
            args.extend(["--addtag", tag]);
        }
        match self.target.thin_pool() {
            Some(pool) => args.extend(["--type", "thin", "--thinpool", pool, "--virtualsize", &size]),
            // Signatures left in the new extents would let udev assemble their former owner's arrays.
            None => args.extend(["--type", "linear", "--zero", "y", "--wipesignatures", "y", "--size", &size]),
        }
        args.push(self.target.group());
        args.extend(new.device.as_deref());
        self.run("lvcreate", args).await.map(drop)
    }

    /// Removes [`tags::UNFORMATTED`] from a logical volume.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn mark_formatted(&self, name: &str) -> Result<(), LvmError> {
        self.run("lvchange", ["--deltag", tags::UNFORMATTED, &self.full_name(name)]).await.map(drop)
    }

    /// Removes a logical volume. Selecting it by UUID spares another one that has taken its name since the report.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn remove(&self, uuid: &str) -> Result<(), LvmError> {
        self.run("lvremove", ["--yes", "--select", &format!("lv_uuid=\"{uuid}\""), self.target.group()]).await.map(drop)
    }

    /// Carries out one step of maintenance.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn apply(&self, step: &Step) -> Result<(), LvmError> {
        let (options, names): (&[&str], &[String]) = match step {
            Step::ActivateThinPool(name) => (&["--activate", "y"], std::slice::from_ref(name)),
            Step::ErrorWhenFull(name) => (&["--errorwhenfull", "y"], std::slice::from_ref(name)),
            Step::Activate(names) => (&["--activate", "y", "--ignoreactivationskip"], names),
            Step::Refresh(names) => (&["--refresh"], names),
            Step::Extend { name, bytes, device } => {
                let (size, name) = (format!("{bytes}b"), self.full_name(name));
                let args: Vec<&str> = ["--yes", "--size", &size, &name].into_iter().chain(device.as_deref()).collect();
                return self.run("lvextend", args).await.map(drop);
            }
            Step::NumberDisks { remove, add } => {
                let remove = remove.iter().flat_map(|tag| ["--deltag", tag]);
                let add = add.iter().flat_map(|tag| ["--addtag", tag]);
                let args: Vec<&str> = remove.chain(add).chain([self.target.group()]).collect();
                return self.run("vgchange", args).await.map(drop);
            }
        };
        let names: Vec<String> = names.iter().map(|name| self.full_name(name)).collect();
        let args: Vec<&str> = options.iter().copied().chain(names.iter().map(String::as_str)).collect();
        self.run("lvchange", args).await.map(drop)
    }

    fn full_name(&self, name: &str) -> String {
        format!("{}/{name}", self.target.group())
    }

    /// Runs a command with md99's settings, and returns its standard output.
    async fn run(&self, name: &str, args: impl IntoIterator<Item = &str>) -> Result<Vec<u8>, LvmError> {
        let mut args: Vec<&str> = args.into_iter().collect();
        let read_settings = || async {
            let changed = self.execute("config", ["--typeconfig", "diff"]).await?;
            Ok::<_, LvmError>(overrides(&String::from_utf8_lossy(&changed)))
        };
        args.extend(["--config", self.overrides.get_or_try_init(read_settings).await?]);
        self.execute(name, args).await
    }

    async fn execute(&self, name: &str, args: impl IntoIterator<Item = &str>) -> Result<Vec<u8>, LvmError> {
        let timed_out = || LvmError::Timeout { command: name.to_owned(), seconds: self.timeout.as_secs() };
        let turn = tokio::time::timeout(self.timeout, self.running.clone().lock_owned());
        let turn = turn.await.map_err(|_| timed_out())?;
        let mut command = tokio::process::Command::new(&self.program);
        command.arg(name).args(args).env("LC_ALL", "C").env("LVM_SUPPRESS_FD_WARNINGS", "1");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        tracing::debug!(command = ?command.as_std(), "running LVM");
        let child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => LvmError::NotInstalled,
            _ => failed(name, &error.to_string()),
        })?;
        let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let exited = tokio::spawn(async move {
            let _turn = turn;
            child.wait_with_output().await
        });
        match tokio::time::timeout(self.timeout, exited).await {
            Ok(Ok(Ok(output))) if output.status.success() => Ok(output.stdout),
            Ok(Ok(Ok(output))) => Err(self.explain(name, &output)),
            Ok(Ok(Err(error))) => Err(failed(name, &error.to_string())),
            Ok(Err(error)) => Err(failed(name, &error.to_string())),
            Err(_) => {
                // Not SIGKILL: LVM defers SIGTERM during an update, whereas a kill could leave devices suspended.
                if let Some(group) = group {
                    let _ = rustix::process::kill_process_group(group, Signal::TERM);
                }
                Err(timed_out())
            }
        }
    }

    fn explain(&self, name: &str, output: &Output) -> LvmError {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let group = self.target.group();
        if stderr.contains("Running as a non-root user") {
            return LvmError::NotRoot(rustix::process::geteuid().as_raw());
        }
        if stderr.contains(&format!("Volume group \"{group}\" not found")) {
            return LvmError::NoGroup(group.to_owned());
        }
        let errors = stderr.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("WARNING"));
        match errors.collect::<Vec<_>>().join(" ") {
            message if message.is_empty() => failed(name, &output.status.to_string()),
            message => failed(name, &message),
        }
    }
}

/// The settings to override, given those that the host has changed from LVM's defaults.
///
/// LVM reads every disk. If this host is also a client, that read can wait for a replica that waits for LVM. The
/// administrator's own filters stay in force, so md99's goes into a key that the host has not set.
fn overrides(changed: &str) -> String {
    let is_set =
        |key: &str| changed.lines().any(|line| line.split_once('=').is_some_and(|(name, _)| name.trim() == key));
    match ["global_filter", "filter"].into_iter().find(|key| !is_set(key)) {
        Some(key) => format!("{NORMAL_PRIORITY} devices/{key}={REJECT_MD99_DISKS}"),
        None => NORMAL_PRIORITY.to_owned(),
    }
}

fn failed(command: &str, message: &str) -> LvmError {
    LvmError::Failed { command: command.to_owned(), message: message.chars().take(MAX_MESSAGE_CHARS).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With `sh` as the program, `execute("-c", [script])` runs a script in place of LVM.
    fn shell() -> Lvm {
        Lvm { program: "sh".into(), ..Lvm::new("vg".parse().unwrap()) }
    }

    #[tokio::test]
    async fn failures_name_their_cause() {
        let absent = Lvm { program: "/nonexistent/lvm".into(), ..shell() };
        assert_eq!(absent.report().await.unwrap_err(), LvmError::NotInstalled);
        for (stderr, expected) in [
            ("  Volume group \"vg\" not found\n  Cannot process volume group vg", "`vgcreate vg DISK...`"),
            ("  WARNING: Running as a non-root user. Functionality may be unavailable.", "run it as root"),
            ("  WARNING: ignored\n  Insufficient free space", "failed: Insufficient free space"),
            ("", "exit status: 5"),
        ] {
            let error = shell().execute("-c", ["echo \"$0\" >&2; exit 5", stderr]).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_hosts_own_filters_are_not_overridden() {
        let (global, local) = ("devices {\n\tglobal_filter=\"r|sdz|\"\n}\n", "devices {\n\tfilter=\"r|sdy|\"\n}\n");
        assert!(overrides("").contains(" devices/global_filter=") && overrides(local) == overrides(""));
        assert!(overrides(global).contains(" devices/filter="));
        assert_eq!(overrides(&format!("{global}{local}")), NORMAL_PRIORITY);
    }

    #[tokio::test]
    async fn a_hung_command_is_terminated_and_the_next_one_runs() {
        let mut lvm = Lvm { timeout: Duration::from_millis(200), ..shell() };
        assert!(matches!(lvm.execute("-c", ["sleep 600; true"]).await, Err(LvmError::Timeout { .. })));
        lvm.timeout = TIMEOUT;
        assert_eq!(lvm.execute("-c", ["echo ok"]).await.unwrap(), b"ok\n");
    }
}
