//! The kernel's NVMe/TCP initiator, through `/dev/nvme-fabrics` and sysfs.
//!
//! `nvme connect` uses the same interface, but takes secrets as arguments, which every user could
//! read with `ps`.

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proto_cluster::cluster::{Chap, ChapSecret};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use uuid::Uuid;
use zeroize::Zeroizing;

use crate::disk::{Disk, attribute, children, name, set};
use crate::failure::{Failure, Outcome};
use crate::install;
use crate::module;
use crate::root::Root;
use crate::wait::{DEVICE_TIMEOUT, wait_for};

/// Where nvme-cli keeps the files `hostnqn` and `hostid`.
pub const CONFIG_DIR: &str = "/etc/nvme";
const DEVICE: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const DISKS: &str = "/sys/block";
const UUID_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:";
/// The longest NQN in bytes (NVMe Base Specification 2.0 §4.5).
const MAX_NQN_BYTES: usize = 223;

/// The kernel never gives up a controller, so that I/O waits through an outage. It reconnects every
/// second.
const RECONNECT: &str = "ctrl_loss_tmo=-1,reconnect_delay=1";
/// Limit for the TCP handshake.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for creating or deleting a controller. It exceeds the kernel's timeout for an admin
/// command.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(120);

/// The names under which a host connects. Linux requires that each NQN is always used with the same
/// id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostIdentity {
    pub nqn: String,
    /// The Host Identifier, which reservations belong to.
    pub id: Uuid,
}

impl HostIdentity {
    /// Reads the identity that nvme-cli keeps in `dir`, and creates the files that are missing.
    pub fn of_host(dir: &Path) -> Outcome<Self> {
        let nqn_file = dir.join("hostnqn");
        let id_file = dir.join("hostid");
        let nqn = read_or_create(&nqn_file, || format!("{UUID_NQN}{}", Uuid::new_v4()))?;
        if !is_nqn(&nqn) {
            return Err(
                Failure::new(format!("{} holds no valid NQN", nqn_file.display()))
                    .next("remove the file, and repeat the command"),
            );
        }
        let derived = Self::named(nqn);
        let id = read_or_create(&id_file, || derived.id.to_string())?
            .parse()
            .map_err(|_| {
                Failure::new(format!("{} holds no valid UUID", id_file.display()))
                    .next("remove the file, and repeat the command")
            })?;
        Ok(Self { id, ..derived })
    }

    /// An identity whose id derives from its NQN.
    pub fn named(nqn: String) -> Self {
        let embedded = nqn.strip_prefix(UUID_NQN).and_then(|id| id.parse().ok());
        Self {
            id: embedded.unwrap_or_else(|| Uuid::new_v5(&Uuid::NAMESPACE_OID, nqn.as_bytes())),
            nqn,
        }
    }
}

fn read_or_create(path: &Path, make: impl FnOnce() -> String) -> Outcome<String> {
    match proto_base::file::read_text(path) {
        Ok(text) if !text.trim().is_empty() => Ok(text.trim().to_owned()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::path(path, "cannot read", error))
        }
        _ => {
            let text = make();
            install(path, &format!("{text}\n")).map(|()| text)
        }
    }
}

fn is_nqn(text: &str) -> bool {
    text.starts_with("nqn.") && text.len() <= MAX_NQN_BYTES && is_option_value(text)
}

/// The kernel splits its options at commas and line breaks.
fn is_option_value(text: &str) -> bool {
    !text.contains(|c: char| c == ',' || c.is_control() || c.is_whitespace())
}

/// What a host presents to a subsystem.
#[derive(Clone, Debug)]
pub struct Login {
    /// The subsystem's NQN.
    pub subsystem: String,
    pub host: HostIdentity,
    /// The secrets of DH-HMAC-CHAP, as `DHHC-1:` strings. The user names are ignored.
    pub chap: Option<Chap>,
}

impl Login {
    /// The request that creates a controller at `portal`.
    fn options(&self, portal: SocketAddr) -> Result<Zeroizing<String>, ConnectError> {
        let ip = portal.ip().to_canonical();
        let port = portal.port();
        let id = self.host.id;
        // It is large enough never to be moved, which would leave a copy of the secrets.
        let mut text = Zeroizing::new(String::with_capacity(2048));
        text.push_str(&format!(
            "transport=tcp,traddr={ip},trsvcid={port},{RECONNECT},hostid={id}"
        ));
        let chap = self.chap.as_ref();
        for (key, value) in [
            ("nqn", Some(self.subsystem.as_str())),
            ("hostnqn", Some(self.host.nqn.as_str())),
            (
                "dhchap_secret",
                chap.map(|chap| chap.initiator.secret.expose()),
            ),
            (
                "dhchap_ctrl_secret",
                chap.and_then(|chap| chap.target.as_ref())
                    .map(|target| target.secret.expose()),
            ),
        ] {
            let Some(value) = value else { continue };
            if !is_option_value(value) {
                return Err(ConnectError::Invalid(key));
            }
            text.extend([",", key, "=", value]);
        }
        Ok(text)
    }
}

/// Why the kernel created no controller.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{0}")]
    Unreachable(io::Error),
    /// The kernel reports every NVMe status as `EIO`, and logs the cause.
    #[error("the connection was not accepted ({0}); `dmesg` and the gateway's log have the reason")]
    Refused(io::Error),
    #[error("DH-HMAC-CHAP failed")]
    Authentication,
    #[error("this kernel has no NVMe authentication, which Debian has from kernel 6.12 on")]
    Unsupported,
    #[error("the option {0} contains a comma or white space")]
    Invalid(&'static str),
}

/// The kernel's initiator, with its modules loaded.
pub struct Fabrics(());

impl Fabrics {
    /// Loads the driver with the `modprobe` of `root`. Fails unless this process is root and the
    /// kernel joins paths itself.
    pub async fn open(root: Root) -> Outcome<Self> {
        require_root()?;
        module::load(root, "nvme-tcp").await?;
        if !Path::new(DEVICE).exists() {
            return Err(Failure::new(format!("{DEVICE} does not exist"))
                .next("run `modprobe nvme-tcp` on the host"));
        }
        // Without native multipath, I/O fails instead of waiting while a controller reconnects.
        if attribute(Path::new("/sys/module/nvme_core/parameters"), "multipath") != "Y" {
            return Err(Failure::new("the kernel's NVMe multipath is off")
                .next("boot with nvme_core.multipath=Y"));
        }
        Ok(Self(()))
    }

    /// Whether the kernel was built with DH-HMAC-CHAP. Reading the device lists the options that it
    /// knows.
    pub fn can_authenticate(&self) -> bool {
        std::fs::read_to_string(DEVICE).is_ok_and(|options| options.contains("dhchap_secret"))
    }

    /// Creates a controller at `portal`, unless the host has one there. The namespace appears
    /// shortly afterwards.
    pub async fn connect(&self, login: &Login, portal: SocketAddr) -> Result<(), ConnectError> {
        let is_same =
            |known: &Controller| known.portal == Some(portal) && known.host_nqn() == login.host.nqn;
        if Controller::all(&login.subsystem).iter().any(is_same) {
            return Ok(());
        }
        let options = login.options(portal)?;
        // The kernel creates one controller at a time, and would wait minutes for a silent address.
        let reached = timeout(REACH_TIMEOUT, TcpStream::connect(portal)).await;
        reached
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(ConnectError::Unreachable)?;
        let Err(error) = write_slowly(DEVICE.into(), options).await else {
            return Ok(());
        };
        match error.raw_os_error() {
            Some(libc::EALREADY) => Ok(()),
            Some(libc::EKEYREJECTED | libc::ENOKEY) => Err(ConnectError::Authentication),
            Some(libc::EINVAL) if login.chap.is_some() && !self.can_authenticate() => {
                Err(ConnectError::Unsupported)
            }
            Some(libc::EIO | libc::EINVAL | libc::ECONNREFUSED) => {
                Err(ConnectError::Refused(error))
            }
            _ => Err(ConnectError::Unreachable(error)),
        }
    }
}

/// Fails unless this process may control the initiator.
pub fn require_root() -> Outcome {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(
        Failure::new("only root can control the kernel's NVMe initiator")
            .next("repeat the command with sudo"),
    )
}

/// Makes a write that blocks while the kernel talks to a target.
async fn write_slowly(path: PathBuf, text: Zeroizing<String>) -> io::Result<()> {
    let write = spawn_blocking(move || {
        File::options()
            .write(true)
            .open(path)?
            .write_all(text.as_bytes())
    });
    timeout(KERNEL_TIMEOUT, write).await??
}

/// One path to a subsystem.
#[derive(Debug)]
pub struct Controller {
    /// The portal that it connects to.
    pub portal: Option<SocketAddr>,
    dir: PathBuf,
}

impl Controller {
    /// This host's controllers of a subsystem, including those that have lost their connection.
    pub fn all(subsystem: &str) -> Vec<Self> {
        let dirs =
            children(Path::new(CONTROLLERS)).filter(|dir| attribute(dir, "subsysnqn") == subsystem);
        dirs.map(|dir| Self {
            portal: portal_of(&attribute(&dir, "address")),
            dir,
        })
        .collect()
    }

    pub fn host_nqn(&self) -> String {
        attribute(&self.dir, "hostnqn")
    }

    /// False while the controller has no connection.
    pub fn is_live(&self) -> bool {
        attribute(&self.dir, "state") == "live"
    }

    /// Whether the kernel has found the namespace through this controller, in any ANA state.
    pub fn has_path(&self) -> bool {
        self.path().is_some()
    }

    /// The hidden disk that stands for this path.
    fn path(&self) -> Option<PathBuf> {
        children(&self.dir).find(|dir| name(dir).starts_with("nvme"))
    }

    /// Raises the timeout of this path's commands, once the kernel has found the namespace. It
    /// survives reconnections.
    pub async fn raise_io_timeout(&self, limit: Duration) -> Outcome {
        let setting = || {
            self.path()
                .map(|dir| dir.join("queue"))
                .filter(|queue| queue.join("io_timeout").exists())
        };
        let Some(queue) = wait_for(DEVICE_TIMEOUT, setting).await else {
            return Err(Failure::new(format!(
                "the kernel found no namespace through {}",
                name(&self.dir)
            ))
            .next("see `dmesg` and `cluster status`"));
        };
        if attribute(&queue, "io_timeout")
            .parse::<u128>()
            .is_ok_and(|current_ms| current_ms >= limit.as_millis())
        {
            return Ok(());
        }
        // The kernel first waits for the commands in flight.
        let path = queue.join("io_timeout");
        let written =
            write_slowly(path.clone(), Zeroizing::new(limit.as_millis().to_string())).await;
        written.map_err(|error| Failure::path(&path, "cannot write", error))
    }

    /// The secrets with which the controller authenticates. sysfs shows a missing secret as `none`.
    pub fn credentials(&self) -> Option<Chap> {
        let secret = |name: &str| {
            let text = Zeroizing::new(attribute(&self.dir, name));
            ChapSecret::new(text.as_str())
                .ok()
                .filter(|secret| secret.dhchap_key().is_ok())
        };
        Chap::dhchap(secret("dhchap_secret")?, secret("dhchap_ctrl_secret")).ok()
    }

    /// Replaces the secrets that differ, and the kernel authenticates again at once. It refuses a
    /// secret that the controller was created without, so check [`Self::has_secrets`] afterwards.
    pub async fn replace_secrets(&self, chap: &Chap) {
        let secrets = [
            ("dhchap_secret", Some(&chap.initiator)),
            ("dhchap_ctrl_secret", chap.target.as_ref()),
        ];
        for (file, credentials) in secrets {
            let Some(secret) = credentials.map(|it| it.secret.expose()) else {
                continue;
            };
            if *Zeroizing::new(attribute(&self.dir, file)) != secret {
                let _ = write_slowly(self.dir.join(file), Zeroizing::new(secret.to_owned())).await;
            }
        }
    }

    /// Whether the controller reconnects with these secrets.
    pub fn has_secrets(&self, chap: &Chap) -> bool {
        let own = |file| Zeroizing::new(attribute(&self.dir, file));
        let host = own("dhchap_secret");
        let controller = own("dhchap_ctrl_secret");
        // A host without the controller's key does not ask the controller to authenticate.
        let is_accepted = chap
            .target
            .as_ref()
            .is_some_and(|target| *controller == target.secret.expose());
        *host == chap.initiator.secret.expose() && (*controller == "none" || is_accepted)
    }

    /// Makes the kernel read the namespace's size again, in the background.
    pub fn rescan(&self) -> Outcome {
        set(self.dir.join("rescan_controller"), "1")
    }

    /// Makes I/O wait instead of fail during an outage. A controller that was created by hand gives
    /// up after ten minutes.
    pub fn queue_during_outages(&self) -> Outcome {
        set(self.dir.join("reconnect_delay"), "1")?;
        set(self.dir.join("ctrl_loss_tmo"), "-1")
    }

    /// Makes the kernel delete the controller, and fail its I/O, once it has had no connection for
    /// this long.
    pub fn give_up_after(&self, outage: Duration) -> Outcome {
        set(
            self.dir.join("ctrl_loss_tmo"),
            &outage.as_secs().to_string(),
        )
    }

    /// Cancels the commands in flight, for which a deletion would wait, and disconnects.
    pub async fn abandon(&self) -> Outcome {
        // The write returns only when the reset has ended, and fails if the deletion overtakes it.
        let reset = write_slowly(
            self.dir.join("reset_controller"),
            Zeroizing::new("1".into()),
        );
        let delete = async {
            wait_for(Duration::from_secs(1), || (!self.is_live()).then_some(())).await;
            self.delete().await
        };
        tokio::join!(reset, delete).1
    }

    /// Disconnects. Deleting a subsystem's last controller fails the queued I/O, and removes the
    /// namespace.
    pub async fn delete(&self) -> Outcome {
        let path = self.dir.join("delete_controller");
        match write_slowly(path.clone(), Zeroizing::new("1".into())).await {
            // The kernel may have deleted it first.
            Err(error) if path.exists() => Err(Failure::path(&path, "cannot write", error)),
            _ => Ok(()),
        }
    }
}

/// Parses `traddr=ADDRESS,trsvcid=PORT`, which may have more fields.
fn portal_of(address: &str) -> Option<SocketAddr> {
    let field = |key: &str| address.split(',').find_map(|field| field.strip_prefix(key));
    Some(SocketAddr::new(
        field("traddr=")?.parse().ok()?,
        field("trsvcid=")?.parse().ok()?,
    ))
}

/// The NQNs of the subsystems for which this host has a controller.
pub fn subsystems() -> Vec<String> {
    let mut names: Vec<_> = children(Path::new(CONTROLLERS))
        .map(|dir| attribute(&dir, "subsysnqn"))
        .collect();
    names.sort();
    names.dedup();
    names
}

/// The namespaces that can be opened. The kernel also lists a hidden disk for each of their paths.
fn namespaces() -> impl Iterator<Item = PathBuf> {
    children(Path::new(DISKS))
        .filter(|dir| name(dir).starts_with("nvme") && attribute(dir, "hidden") != "1")
}

/// A volume's disk. Its NGUID is the volume's id.
pub fn namespace(volume: Uuid) -> Option<Disk> {
    namespaces()
        .find(|dir| attribute(dir, "nguid").parse() == Ok(volume))
        .map(Disk)
}

/// A subsystem's disk, whichever volume it belongs to. It appears once a path has reached the
/// volume's owner.
pub fn namespace_of(subsystem: &str) -> Option<Disk> {
    namespaces()
        .find(|dir| attribute(dir, "device/subsysnqn") == subsystem)
        .map(Disk)
}

/// The link that udev makes to a volume's disk.
pub fn stable_path(volume: Uuid) -> PathBuf {
    format!("/dev/disk/by-id/nvme-uuid.{volume}").into()
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{ChapIdentity, ChapSecret};

    use super::*;
    use crate::tool::Tool;

    #[test]
    fn identity_is_created_once_and_a_damaged_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let made = HostIdentity::of_host(dir.path()).unwrap();
        assert_eq!(made.nqn, format!("{UUID_NQN}{}", made.id));
        assert_eq!(HostIdentity::of_host(dir.path()).unwrap(), made);
        std::fs::write(dir.path().join("hostnqn"), "nqn.a,traddr=10.0.0.1\n").unwrap();
        assert!(
            HostIdentity::of_host(dir.path())
                .unwrap_err()
                .message
                .contains("no valid NQN")
        );
    }

    #[test]
    fn controller_gives_back_only_the_secrets_that_it_has() {
        const KEY: &str = "DHHC-1:00:a2tra2tra2tra2tra2tra2tra2tra2tra2tra2tra2s/3PpT:";
        let dir = tempfile::tempdir().unwrap();
        let controller = Controller {
            portal: None,
            dir: dir.path().into(),
        };
        for file in ["dhchap_secret", "dhchap_ctrl_secret"] {
            std::fs::write(dir.path().join(file), "none\n").unwrap();
        }
        assert_eq!(controller.credentials(), None);
        std::fs::write(dir.path().join("dhchap_secret"), format!("{KEY}\n")).unwrap();
        let chap = controller.credentials().unwrap();
        assert_eq!(chap.initiator.secret.expose(), KEY);
        assert!(chap.target.is_none());
    }

    #[test]
    fn module_that_cannot_be_loaded_is_named() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        for modprobe in [None, Tool::find("false")] {
            let failure = runtime
                .block_on(module::load_with(modprobe, "nvme-tcp"))
                .unwrap_err();
            assert!(
                failure
                    .message
                    .starts_with("the kernel module nvme-tcp is not loaded"),
                "{failure}"
            );
        }
    }

    #[test]
    fn options_name_the_portal_and_refuse_a_value_with_a_comma() {
        let identity = |secret| ChapIdentity {
            user: String::new(),
            secret: ChapSecret::new(secret).unwrap(),
        };
        let options = |secret| {
            let chap = Some(Chap {
                initiator: identity(secret),
                target: None,
            });
            let login = Login {
                subsystem: "nqn.x:tank".into(),
                host: HostIdentity::named("nqn.x:a".into()),
                chap,
            };
            login.options("[fd00::8]:4420".parse().unwrap())
        };
        let text = options("DHHC-1:00:key:").unwrap();
        assert_eq!(portal_of(&text), "[fd00::8]:4420".parse().ok());
        assert!(
            text.ends_with(",nqn=nqn.x:tank,hostnqn=nqn.x:a,dhchap_secret=DHHC-1:00:key:"),
            "{}",
            *text
        );
        assert!(matches!(
            options("DHHC-1:00:,tls"),
            Err(ConnectError::Invalid("dhchap_secret"))
        ));
    }
}
