//! The udev rules that give a volume's multipath map the same links as a single path has.

use super::disk::UDEV_SOCKET;
use super::install;
use super::root::Root;
use super::tool::Tool;
use crate::failure::Outcome;

const RULES: &str = include_str!("../../../deploy/udev/60-md99.rules");
const PACKAGED: &str = "/lib/udev/rules.d/60-md99.rules";
/// Under the package's name, this file would hide the rules of a package that is installed later.
const INSTALLED: &str = "/etc/udev/rules.d/61-md99.rules";

/// Installs the rules, unless the host has them.
pub async fn install_rules(root: Root) -> Outcome {
    let is_current = |path: &str| proto::file::read_text(root.path(path)).is_ok_and(|text| text == RULES);
    if !root.path(UDEV_SOCKET).exists() || is_current(PACKAGED) || is_current(INSTALLED) {
        return Ok(());
    }
    install(&root.path(INSTALLED), RULES)?;
    match Tool::find_in(root, "udevadm") {
        Some(udevadm) => udevadm.run(&["control", "--reload"], &[]).await.map(drop),
        None => Ok(()),
    }
}
