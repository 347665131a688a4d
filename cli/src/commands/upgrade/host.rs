//! The shell scripts that `upgrade` runs on a host. Each is safe to repeat.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

use super::plan::{DASHBOARD, Format, Host, Package};
use crate::drill::backend::ssh::{Ssh, quote, unit_name};
use crate::failure::{Failure, Outcome};

/// Lists the ids of the volumes that the host's gateway has handed over.
const SWAPPED: &str = "/var/cache/md99-upgrade.swapped";
/// ssh may take an eighth of this time to connect.
const SSH_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the lines that [`super::plan::Probe`] reads. The kernel appends "(deleted)" to the path
/// of a replaced program.
const PROBE: &str = r#"if dpkg-query -W dpkg >/dev/null 2>&1; then
    echo "system deb $(dpkg --print-architecture)"
    dpkg-query -W -f='${db:Status-Status} ${Version}\n' md99 2>/dev/null || true
elif command -v rpm >/dev/null; then
    echo "system rpm $(uname -m)"
    rpm -q --qf 'installed %{VERSION}-%{RELEASE}\n' md99 || true
fi
for unit; do
    systemctl show -p ExecStart --value "$unit" | grep -q '=/usr/bin/cluster ' || continue
    pid=$(systemctl show -p MainPID --value "$unit")
    if [ "$pid" = 0 ]; then echo "$unit stopped"
    elif [ "$(readlink "/proc/$pid/exe")" = /usr/bin/cluster ]; then echo "$unit current"
    else echo "$unit old"
    fi
done"#;

/// Holds the lock on the file `$1` until the connection ends.
const LOCK: &str = r#"exec 9>>"$1"
flock -w 2 9 || { echo "another upgrade is running, as process $(cat "$1") on this host" >&2; exit 75; }
echo $$ >"$1"
echo locked
read -r _"#;
/// The exit status of [`LOCK`] when another run holds the lock.
const BUSY: i32 = 75;

/// Stores the `$1` bytes of standard input as `$file`. /tmp is often small, or in memory.
const RECEIVE: &str = r#"file=$(mktemp /var/cache/md99-upgrade.XXXXXX)
trap 'rm -f "$file"' EXIT
trap 'exit 1' HUP PIPE
cat >"$file"
[ "$(wc -c <"$file")" = "$1" ] || { echo 'the copy is incomplete' >&2; exit 1; }
export LC_ALL=C DEBIAN_FRONTEND=noninteractive"#;

const DESCRIBE_DEB: &str = r#"dpkg-deb --fsys-tarfile "$file" >/dev/null
dpkg-deb -W --showformat='package ${Package} ${Version} ${Architecture}\n' "$file""#;
const DESCRIBE_RPM: &str = r#"rpm -K --nosignature "$file" >&2
rpm -qp --nosignature --qf 'package %{NAME} %{VERSION}-%{RELEASE} %{ARCH}\n' "$file""#;

/// dpkg replaces the program before it looks at dependencies, so they are checked first. apt
/// refuses to look at a half-installed package. Installing also drops a hold, which is therefore
/// set again.
const INSTALL_DEB: &str = r#"state=$(dpkg-query -W -f='${Status}' md99 2>/dev/null) || true
if [ "${state##* }" != half-installed ]; then
    needs=$(apt-get --simulate --no-install-recommends satisfy "$(dpkg-deb -f "$file" Depends)" 2>&1) ||
        { echo "$needs" >&2; exit 1; }
    needs=$(echo "$needs" | sed -n 's/^Inst \([^ ]*\).*/\1/p' | xargs)
    [ -z "$needs" ] || { echo "the package first needs: apt-get install $needs" >&2; exit 1; }
fi
when_free dpkg --force-confold -i "$file"
[ "${state%% *}" != hold ] || when_free apt-mark hold md99"#;
const INSTALL_RPM: &str = r#"when_free rpm -U --oldpackage --replacepkgs "$file""#;

/// Runs a package tool, and waits up to `$tries` seconds while another program holds its lock. The
/// output is collected on the host, so that a lost connection does not stop the tool halfway.
const WHEN_FREE: &str = r#"when_free() {
    until said=$("$@" 2>&1); do
        tries=$((tries - 1))
        case $said in *'locked by another process'* | *'transaction lock'*) ;; *) tries=0 ;; esac
        [ $tries -gt 0 ] || { echo "$said" >&2; exit 1; }
        sleep 1
    done
}"#;

/// Runs scripts as root on the hosts.
pub(super) struct Shell {
    ssh: Ssh,
    timeout: Duration,
    locks: RefCell<Vec<HostLock>>,
}

struct HostLock {
    address: String,
    /// The ssh process that holds the lock.
    child: Child,
}

impl Shell {
    pub(super) fn new(user: String, timeout: Duration) -> Self {
        let ssh = Ssh {
            user,
            members: Vec::new(),
            ports: BTreeSet::new(),
            timeout: SSH_TIMEOUT,
            undo_after: Duration::ZERO,
        };
        Self {
            ssh,
            timeout,
            locks: RefCell::default(),
        }
    }

    /// Keeps other runs away from the host until this process ends. Two runs could each find a
    /// different node safe to stop.
    pub(super) async fn lock(&self, host: &Host) -> Outcome {
        // One machine may appear under two addresses, so the lock is named after a unit.
        let file = quote(&format!(
            "/run/md99-upgrade.{}",
            unit_name(&host.daemons[0])
        ));
        let mut command = self
            .ssh
            .command(&host.address, &format!("set -- {file}\n{LOCK}"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command
            .spawn()
            .map_err(|error| self.failure(host, Some(Err(error))))?;
        let mut lines = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
        while let Ok(line) = tokio::time::timeout(self.timeout, lines.next_line()).await {
            match line {
                Ok(Some(line)) if line.ends_with("locked") => {
                    self.locks.borrow_mut().push(HostLock {
                        address: host.address.clone(),
                        child,
                    });
                    return Ok(());
                }
                // The login's start-up files may print something.
                Ok(Some(_)) => {}
                _ => return Err(self.failure(host, Some(child.wait_with_output().await))),
            }
        }
        Err(self.failure(host, None))
    }

    fn check_locks(&self) -> Outcome {
        for HostLock { address, child } in self.locks.borrow_mut().iter_mut() {
            if !matches!(child.try_wait(), Ok(None)) {
                return Err(Failure::new(format!(
                    "the ssh connection to {address} was lost"
                )));
            }
        }
        Ok(())
    }

    pub(super) async fn probe(&self, host: &Host) -> Outcome<String> {
        let units: Vec<String> = host
            .daemons
            .iter()
            .map(|daemon| quote(&unit_name(daemon)))
            .collect();
        let script = format!(
            "set -- {DASHBOARD} {}\n{PROBE}\nsed 's/^/swapped /' {SWAPPED} 2>/dev/null || true",
            units.join(" ")
        );
        self.run(host, &script, None).await
    }

    /// Checks a package with the host's tools, which the operator's machine may lack, and describes
    /// it.
    pub(super) async fn describe(
        &self,
        host: &Host,
        path: &Path,
        format: Format,
    ) -> Outcome<String> {
        let query = if format == Format::Deb {
            DESCRIBE_DEB
        } else {
            DESCRIBE_RPM
        };
        self.run(host, query, Some(path)).await
    }

    /// Bypasses apt and dnf, because their hooks may restart every daemon at once.
    pub(super) async fn install(&self, host: &Host, package: &Package) -> Outcome {
        let install = if package.format == Format::Deb {
            INSTALL_DEB
        } else {
            INSTALL_RPM
        };
        let script = format!(
            "tries={}\n{WHEN_FREE}\n{install}",
            self.timeout.as_secs() / 2
        );
        self.run(host, &script, Some(&package.path)).await.map(drop)
    }

    pub(super) async fn restart(&self, host: &Host, unit: &str) -> Outcome {
        let word = quote(unit);
        let mut script = format!(
            "systemctl daemon-reload\nsystemctl reset-failed {word} || true\nsystemctl restart {word}"
        );
        if unit == DASHBOARD {
            // The dashboard reports neither to systemd nor to the cluster.
            script += &format!("\nsleep 2\nsystemctl is-active {word} >&2");
        }
        let restarted = self.run(host, &script, None).await.map(drop);
        restarted.map_err(|failure| {
            failure.next(format!("read `journalctl -u {unit}` on {}", host.address))
        })
    }

    /// Records the ids of volumes before their roles are swapped, so that a later run can restore
    /// them.
    pub(super) async fn record_swaps(&self, host: &Host, ids: &[String]) -> Outcome {
        self.run(
            host,
            &format!("printf '%s\\n' {} >>{SWAPPED}", ids.join(" ")),
            None,
        )
        .await
        .map(drop)
    }

    pub(super) async fn forget_swaps(&self, host: &Host) -> Outcome {
        self.run(host, &format!("rm -f {SWAPPED}"), None)
            .await
            .map(drop)
    }

    /// Returns the script's standard output. The script finds a copy of `package` in `$file`.
    async fn run(&self, host: &Host, script: &str, package: Option<&Path>) -> Outcome<String> {
        self.check_locks()?;
        let (script, stdin) = match package {
            Some(path) => {
                let unreadable = |error: io::Error| Failure::path(path, "cannot read", error);
                let file = File::open(path).map_err(unreadable)?;
                let bytes = file.metadata().map_err(unreadable)?.len();
                (
                    format!("set -- {bytes}\n{RECEIVE}\n{script}"),
                    Stdio::from(file),
                )
            }
            None => (script.to_owned(), Stdio::null()),
        };
        let mut command = self.ssh.command(&host.address, &script);
        command.stdin(stdin).kill_on_drop(true);
        match tokio::time::timeout(self.timeout, command.output())
            .await
            .ok()
        {
            Some(Ok(output)) if output.status.success() => {
                Ok(String::from_utf8_lossy(&output.stdout).into_owned())
            }
            ended => Err(self.failure(host, ended)),
        }
    }

    /// `ended` is `None` after a timeout.
    fn failure(&self, host: &Host, ended: Option<io::Result<Output>>) -> Failure {
        let cause = match &ended {
            Some(Ok(output)) => format!(
                "{} ({})",
                String::from_utf8_lossy(&output.stderr).trim(),
                output.status
            ),
            Some(Err(error)) => format!("cannot run ssh: {error}"),
            None => format!("timed out after {} s", self.timeout.as_secs()),
        };
        let failure = Failure::new(format!("ssh {}@{}: {cause}", self.ssh.user, host.address));
        match ended {
            Some(Ok(output)) if output.status.code() == Some(BUSY) => failure.next(
                "wait until it has finished; if it has lost its connection, kill that process",
            ),
            _ => failure,
        }
    }
}
