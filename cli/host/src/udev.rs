//! udev's event queue, and the rules that give a volume's multipath map the same links as a single
//! path has.

use super::disk::UDEV_SOCKET;
use super::install;
use super::root::Root;
use super::tool::Tool;
use crate::failure::Outcome;
use crate::wait::DEVICE_TIMEOUT;

const RULES: &str = include_str!("../../../deploy/udev/60-md99.rules");
const PACKAGED: &str = "/lib/udev/rules.d/60-md99.rules";
/// Under the package's name, this file would hide the rules of a package that is installed later.
const INSTALLED: &str = "/etc/udev/rules.d/61-md99.rules";
/// For a host whose /etc is read-only. It lasts until the next boot.
const VOLATILE: &str = "/run/udev/rules.d/61-md99.rules";

/// Installs the rules, unless the host has them.
pub async fn install_rules(root: Root) -> Outcome {
    let is_current =
        |path: &str| proto_base::file::read_text(root.path(path)).is_ok_and(|text| text == RULES);
    let own = if root.is_read_only("/etc/udev/rules.d") {
        VOLATILE
    } else {
        INSTALLED
    };
    if !root.path(UDEV_SOCKET).exists() || is_current(PACKAGED) || is_current(own) {
        return Ok(());
    }
    install(&root.path(own), RULES)?;
    match Tool::find_in(root, "udevadm") {
        Some(udevadm) => udevadm.run(&["control", "--reload"], &[]).await.map(drop),
        None => Ok(()),
    }
}

/// Waits until udev has processed its events, if it runs. A timeout is no failure, because another
/// device may cause it.
pub(crate) async fn settle(root: Root) {
    if let Some(udevadm) = Tool::find_in(root, "udevadm")
        && root.path(UDEV_SOCKET).exists()
    {
        let _ = udevadm
            .run(
                &["settle", &format!("--timeout={}", DEVICE_TIMEOUT.as_secs())],
                &[],
            )
            .await;
    }
}
