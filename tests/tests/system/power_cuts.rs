//! Cuts the power of storage nodes in virtual machines a few times. `tests/vm/power-cuts` runs any
//! number of cuts.

use std::path::Path;
use std::process::{Command, Stdio};

use tests::skip::can;

/// One cut each of one node, two nodes and all nodes, in an order that the seed decides.
const CUTS: &str = "3";
const SEED: &str = "1";
/// A second emulated CPU would slow this run down. The long test has two.
const CPUS: &str = "1";

/// Whether this user and this machine can run virtual machines.
fn can_boot() -> bool {
    for tool in ["qemu-system-x86_64", "ip", "unshare", "mkfs.ext4", "strip"] {
        let found = Command::new(tool)
            .arg("--version")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if !can(found.is_ok(), tool) {
            return false;
        }
    }
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.args(["--user", "--map-root-user"]);
    }
    let allowed = unshare
        .args(["--net", "ip", "tuntap", "add", "tap1", "mode", "tap"])
        .stderr(Stdio::null())
        .status();
    if !can(
        allowed.is_ok_and(|status| status.success()),
        "a network namespace with a tap device",
    ) {
        return false;
    }
    let guest = Path::new(env!("CARGO_MANIFEST_DIR")).join("vm/guest");
    let found = Command::new(guest)
        .arg("--find")
        .stdout(Stdio::null())
        .status();
    can(
        found.is_ok_and(|status| status.success()),
        "the kernel that tests/vm/guest downloads",
    )
}

#[test]
fn power_cuts_lose_no_durable_write() {
    if !can_boot() {
        return;
    }
    let output = Command::new(env!("CARGO_BIN_EXE_power-cuts"))
        .args(["--cuts", CUTS, "--seed", SEED, "--cpus", CPUS])
        .stdin(Stdio::null())
        .output()
        .expect("the binary is built with this test");
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    println!("{said}");
}
