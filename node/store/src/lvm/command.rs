//! Runs `lvm` commands: without a shell or a terminal, one at a time, and with a time limit.

mod replacement;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use proto_base::id::NodeId;
use rustix::process::{Pid, Signal};
use tokio::sync::{Mutex, OnceCell};

use super::overrides::HostSettings;
use super::plan::{NewVolume, Step};
use super::report::{self, Report};
use super::scan::{self, Numbers, Scope};
use super::tags::{self, Owner};
use super::target::Target;

/// A command that runs for longer gets SIGTERM and counts as failed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Most characters of LVM's error output that an error keeps.
const MAX_MESSAGE_CHARS: usize = 300;
/// LVM's warning about a second device with the same physical volume, such as a cloned disk.
const DUPLICATE_WARNING: &str = "Not using device";

/// Why an LVM command did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LvmError {
    #[error("the lvm command is not in PATH: install the lvm2 package and run the node as root")]
    NotInstalled,
    #[error("LVM needs root, and the node runs as user {0}: run it as root")]
    NotRoot(u32),
    #[error(
        "volume group {0} does not exist: check the name with `vgs`, or create it with `vgcreate {0} DISK...`; if its \
         only disk has failed, run `cluster replace-disk NODE/POOL NEW_DEVICE`"
    )]
    NoGroup(String),
    #[error(
        "`lvm {command}` has not finished after {seconds} s: look for a hung disk with `dmesg`"
    )]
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
    host: OnceCell<HostSettings>,
    /// The devices of the volume group, if the latest report has found them all.
    own: std::sync::Mutex<Option<Numbers>>,
}

impl Lvm {
    /// Uses the `lvm` in `PATH`.
    pub fn new(target: Target) -> Self {
        Self {
            target,
            program: "lvm".into(),
            timeout: TIMEOUT,
            running: Arc::default(),
            host: OnceCell::new(),
            own: Default::default(),
        }
    }

    /// Reports the whole volume group. It reads only the group's own disks, unless it has to search
    /// for one of them.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn report(&self) -> Result<Report, LvmError> {
        let is_known = self.own().is_some();
        for scope in [Scope::Own, Scope::Labelled]
            .into_iter()
            .skip(usize::from(!is_known))
        {
            match self.report_on(scope, &[]).await {
                Ok(report) if report.disks.iter().all(|disk| disk.device.is_some()) => {
                    return Ok(report);
                }
                Ok(_) | Err(LvmError::NoGroup(_) | LvmError::Failed { .. }) => *self.own() = None,
                Err(error) => return Err(error),
            }
        }
        self.report_on(Scope::All, &[]).await
    }

    /// Takes one report, and remembers the group's devices if it has found them all.
    async fn report_on(&self, scope: Scope, options: &[&str]) -> Result<Report, LvmError> {
        let mut args = vec![
            "--reportformat",
            "json",
            "--units",
            "b",
            "--nosuffix",
            "--binary",
        ];
        for (part, fields) in report::FIELDS {
            args.extend(["--configreport", part, "-o", fields]);
        }
        args.extend(options);
        args.push(self.target.group());
        let output = self.run(scope, "fullreport", args).await?;
        let report = Report::parse(&output.stdout);
        let report =
            report.map_err(|error| failed("fullreport", &format!("unexpected output: {error}")))?;
        let numbers = report
            .disks
            .iter()
            .map(|disk| scan::number_of(Path::new(disk.device.as_deref()?)));
        // LVM refuses to use a group with a duplicate disk, so later commands must see the
        // duplicate too.
        let has_duplicate = String::from_utf8_lossy(&output.stderr).contains(DUPLICATE_WARNING);
        let numbers = numbers.collect::<Option<Numbers>>();
        *self.own() = if has_duplicate { None } else { numbers };
        Ok(report)
    }

    /// The names (`VG/LV`) of the logical volumes with this tag, in any volume group of the host.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn find_anywhere(&self, tag: &str) -> Result<Vec<String>, LvmError> {
        let output = self
            .run(
                Scope::All,
                "lvs",
                [
                    "--reportformat",
                    "json",
                    "-o",
                    "lv_full_name",
                    &format!("@{tag}"),
                ],
            )
            .await?;
        report::full_names(&output.stdout)
            .map_err(|error| failed("lvs", &format!("unexpected output: {error}")))
    }

    /// Creates and activates a replica's logical volume. The tags are part of the same metadata
    /// update.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn create(
        &self,
        new: &NewVolume,
        owner: Owner,
        unformatted: bool,
    ) -> Result<(), LvmError> {
        let mut tags = owner.tags(new.replica).to_vec();
        if unformatted {
            tags.push(tags::UNFORMATTED.to_owned());
        }
        self.create_named(&tags::volume_name(new.replica), &tags, new)
            .await
    }

    /// Like [`create`](Self::create), for the replica's snapshot area.
    pub(crate) async fn create_area(&self, new: &NewVolume, owner: Owner) -> Result<(), LvmError> {
        self.create_named(
            &tags::area_name(new.replica),
            &owner.area_tags(new.replica),
            new,
        )
        .await
    }

    async fn create_named(
        &self,
        name: &str,
        tags: &[String],
        new: &NewVolume,
    ) -> Result<(), LvmError> {
        let size = format!("{}b", new.bytes);
        let mut args = vec!["--yes", "--activate", "y", "--name", name];
        for tag in tags.iter().map(String::as_str) {
            args.extend(["--addtag", tag]);
        }
        match self.target.thin_pool() {
            Some(pool) => {
                args.extend(["--type", "thin", "--thinpool", pool, "--virtualsize", &size])
            }
            // Signatures left in the new extents would let udev assemble their former owner's
            // arrays.
            None => args.extend([
                "--type",
                "linear",
                "--zero",
                "y",
                "--wipesignatures",
                "y",
                "--size",
                &size,
            ]),
        }
        args.push(self.target.group());
        args.extend(new.device.as_deref());
        self.change("lvcreate", args).await
    }

    /// Removes [`tags::UNFORMATTED`] from a logical volume.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn mark_formatted(&self, name: &str) -> Result<(), LvmError> {
        self.change(
            "lvchange",
            ["--deltag", tags::UNFORMATTED, &self.full_name(name)],
        )
        .await
    }

    /// Removes a logical volume. Selecting it by UUID spares another one that has taken its name
    /// since the report.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn remove(&self, uuid: &str) -> Result<(), LvmError> {
        self.change(
            "lvremove",
            [
                "--yes",
                "--select",
                &format!("lv_uuid=\"{uuid}\""),
                self.target.group(),
            ],
        )
        .await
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
            Step::Extend {
                name,
                bytes,
                device,
            } => {
                let size = format!("{bytes}b");
                let name = self.full_name(name);
                let args: Vec<&str> = ["--yes", "--size", &size, &name]
                    .into_iter()
                    .chain(device.as_deref())
                    .collect();
                return self.change("lvextend", args).await;
            }
            Step::NumberDisks { remove, add } => return self.change_group_tags(remove, add).await,
        };
        let names: Vec<String> = names.iter().map(|name| self.full_name(name)).collect();
        let args: Vec<&str> = options
            .iter()
            .copied()
            .chain(names.iter().map(String::as_str))
            .collect();
        match step {
            Step::ErrorWhenFull(_) => self.change("lvchange", args).await,
            _ => self.run(Scope::Own, "lvchange", args).await.map(drop),
        }
    }

    fn full_name(&self, name: &str) -> String {
        format!("{}/{name}", self.target.group())
    }

    /// Runs a command that changes the metadata. It must see a disk that has just been added to the
    /// group, or it would record that disk as missing.
    async fn change(
        &self,
        name: &str,
        args: impl IntoIterator<Item = &str>,
    ) -> Result<(), LvmError> {
        self.run(Scope::Labelled, name, args).await.map(drop)
    }

    /// Runs a command with md99's settings, on the devices in `scope`.
    async fn run(
        &self,
        scope: Scope,
        name: &str,
        args: impl IntoIterator<Item = &str>,
    ) -> Result<Output, LvmError> {
        let mut args: Vec<&str> = args.into_iter().collect();
        let overrides = self.overrides(scope, name).await?;
        args.extend(["--config", &overrides]);
        self.execute(name, args).await
    }

    /// The value of `--config` for the command `name`. Until a report has found the whole group,
    /// its own devices are unknown, and [`Scope::Own`] means all devices.
    async fn overrides(&self, scope: Scope, name: &str) -> Result<String, LvmError> {
        let read_settings = || async {
            let changed = self.execute("config", ["--typeconfig", "diff"]).await?;
            Ok::<_, LvmError>(HostSettings::parse(&String::from_utf8_lossy(
                &changed.stdout,
            )))
        };
        let host = *self.host.get_or_try_init(read_settings).await?;
        let listing = tokio::task::spawn_blocking(|| scan::devices(Path::new("/")));
        let devices = tokio::time::timeout(self.timeout, listing)
            .await
            .map_err(|_| self.timed_out(name))?;
        let devices = devices.unwrap_or_else(|error| Err(io::Error::other(error)));
        let devices = devices
            .map_err(|error| failed(name, &format!("cannot list /sys/class/block: {error}")))?;
        let own = self.own().clone();
        let scope = if scope == Scope::Own && own.is_none() {
            Scope::All
        } else {
            scope
        };
        Ok(host.overrides(&scan::filter(
            &devices,
            scope,
            &own.unwrap_or_default(),
            host.scans_logical_volumes,
        )))
    }

    fn own(&self) -> MutexGuard<'_, Option<Numbers>> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn timed_out(&self, name: &str) -> LvmError {
        LvmError::Timeout {
            command: name.to_owned(),
            seconds: self.timeout.as_secs(),
        }
    }

    async fn execute(
        &self,
        name: &str,
        args: impl IntoIterator<Item = &str>,
    ) -> Result<Output, LvmError> {
        let turn = tokio::time::timeout(self.timeout, self.running.clone().lock_owned());
        let turn = turn.await.map_err(|_| self.timed_out(name))?;
        let mut command = tokio::process::Command::new(&self.program);
        command
            .arg(name)
            .args(args)
            .env("LC_ALL", "C")
            .env("LVM_SUPPRESS_FD_WARNINGS", "1");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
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
            Ok(Ok(Ok(output))) if output.status.success() => Ok(output),
            Ok(Ok(Ok(output))) => Err(self.explain(name, &output)),
            Ok(Ok(Err(error))) => Err(failed(name, &error.to_string())),
            Ok(Err(error)) => Err(failed(name, &error.to_string())),
            Err(_) => {
                // Not SIGKILL: LVM defers SIGTERM during an update, whereas a kill could leave
                // devices suspended.
                if let Some(group) = group {
                    let _ = rustix::process::kill_process_group(group, Signal::TERM);
                }
                Err(self.timed_out(name))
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
        let errors = stderr
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with("WARNING"));
        match errors.collect::<Vec<_>>().join(" ") {
            message if message.is_empty() => failed(name, &output.status.to_string()),
            message => failed(name, &message),
        }
    }
}

#[doc(hidden)]
impl Lvm {
    /// Gives these logical volumes of node `from` to node `to`, in one metadata update each.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn retag(&self, names: &[String], from: NodeId, to: NodeId) -> Result<(), LvmError> {
        if names.is_empty() || from == to {
            return Ok(());
        }
        let old = tags::node_tag(from);
        let new = tags::node_tag(to);
        let names: Vec<String> = names.iter().map(|name| self.full_name(name)).collect();
        let mut args = vec!["--deltag", &old, "--addtag", &new];
        args.extend(names.iter().map(String::as_str));
        self.change("lvchange", args).await
    }

    /// Changes the volume group's tags.
    ///
    /// # Errors
    /// [`LvmError`].
    pub async fn change_group_tags(
        &self,
        remove: &[String],
        add: &[String],
    ) -> Result<(), LvmError> {
        let remove = remove.iter().flat_map(|tag| ["--deltag", tag]);
        let add = add.iter().flat_map(|tag| ["--addtag", tag]);
        let args: Vec<&str> = remove.chain(add).chain([self.target.group()]).collect();
        self.change("vgchange", args).await
    }
}

fn failed(command: &str, message: &str) -> LvmError {
    LvmError::Failed {
        command: command.to_owned(),
        message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With `sh` as the program, `execute("-c", [script])` runs a script in place of LVM.
    fn shell() -> Lvm {
        Lvm {
            program: "sh".into(),
            ..Lvm::new("vg".parse().unwrap())
        }
    }

    #[tokio::test]
    async fn failures_name_their_cause() {
        let absent = Lvm {
            program: "/nonexistent/lvm".into(),
            ..shell()
        };
        assert_eq!(absent.report().await.unwrap_err(), LvmError::NotInstalled);
        for (stderr, expected) in [
            (
                "  Volume group \"vg\" not found\n  Cannot process volume group vg",
                "`vgcreate vg DISK...`",
            ),
            (
                "  WARNING: Running as a non-root user. Functionality may be unavailable.",
                "run it as root",
            ),
            (
                "  WARNING: ignored\n  Insufficient free space",
                "failed: Insufficient free space",
            ),
            ("", "exit status: 5"),
        ] {
            let error = shell()
                .execute("-c", ["echo \"$0\" >&2; exit 5", stderr])
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn a_hung_command_is_terminated_and_the_next_one_runs() {
        let mut lvm = Lvm {
            timeout: Duration::from_millis(200),
            ..shell()
        };
        assert!(matches!(
            lvm.execute("-c", ["sleep 600; true"]).await,
            Err(LvmError::Timeout { .. })
        ));
        lvm.timeout = TIMEOUT;
        assert_eq!(
            lvm.execute("-c", ["echo ok"]).await.unwrap().stdout,
            b"ok\n"
        );
    }
}
