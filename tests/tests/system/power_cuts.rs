//! Cuts the power of storage nodes in virtual machines a few times. `tests/vm/power-cuts` runs any number of cuts.

use std::path::Path;
use std::process::{Command, Stdio};

/// One cut each of one node, two nodes and all nodes, in an order that the seed decides.
const CUTS: &str = "3";
const SEED: &str = "1";

/// Describes the missing prerequisite for virtual machines, if any.
fn missing() -> Option<String> {
    for tool in ["qemu-system-x86_64", "ip", "unshare", "mkfs.ext4", "strip"] {
        let found = Command::new(tool).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        if found.is_err() {
            return Some(format!("{tool} is not installed"));
        }
    }
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.args(["--user", "--map-root-user"]);
    }
    let allowed = unshare.args(["--net", "ip", "tuntap", "add", "tap1", "mode", "tap"]).stderr(Stdio::null()).status();
    if !allowed.is_ok_and(|status| status.success()) {
        return Some("this user cannot create a network namespace with a tap device".into());
    }
    let guest = Path::new(env!("CARGO_MANIFEST_DIR")).join("vm/guest");
    let found = Command::new(guest).arg("--find").stdout(Stdio::null()).status();
    (!found.is_ok_and(|status| status.success())).then(|| "tests/vm/guest has not been run".into())
}

#[test]
fn power_cuts_lose_no_durable_write() {
    if let Some(missing) = missing() {
        assert!(std::env::var_os("MD99_TESTS_NEED_TOOLS").is_none(), "{missing}");
        eprintln!("skipped: {missing}; tests/run sets this up");
        return;
    }
    let output = Command::new(env!("CARGO_BIN_EXE_power-cuts"))
        .args(["--cuts", CUTS, "--seed", SEED])
        .stdin(Stdio::null())
        .output()
        .expect("the binary is built with this test");
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    println!("{said}");
}
