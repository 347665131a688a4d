//! Third-party initiators: libiscsi and qemu.

use std::process::Command;

use crate::support::*;

const VOLUME: &str = "tank";

fn run(tool: &str, args: &[&str]) -> String {
    let mut command = Command::new(tool);
    command.args(args);
    let described = format!("{command:?}");
    let output = output(command);
    assert!(
        output.status.success(),
        "{described}: {}{}",
        stdout(&output),
        stderr(&output)
    );
    stdout(&output) + &stderr(&output)
}

fn random_image(path: &std::path::Path, bytes: usize) {
    use std::io::Write;
    let mut file = std::io::BufWriter::new(std::fs::File::create(path).expect("a file"));
    let mut rng = cli::load::Rng::new(1);
    for _ in 0..bytes / 8 {
        file.write_all(&rng.draw().to_le_bytes())
            .expect("room for it");
    }
}

#[test]
fn libiscsi_tools_find_and_read_a_volume() {
    if !have("iscsi-ls") {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let url = cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    let listed = run("iscsi-ls", &["-s", &format!("iscsi://{portal}")]);
    assert!(listed.contains("iqn.2026-11.io.md99:tank"), "{listed}");
    let inquiry = run("iscsi-inq", &[&url]);
    assert!(inquiry.to_lowercase().contains("md99"), "{inquiry}");
    // A user name makes libiscsi start with the security stage, which the target does not require.
    run(
        "iscsi-inq",
        &[&url.replace("iscsi://", "iscsi://somebody%secret@")],
    );
    for page in ["0x00", "0x80", "0x83", "0xb0", "0xb1", "0xb2"] {
        let page = u8::from_str_radix(&page[2..], 16)
            .expect("hexadecimal")
            .to_string();
        run("iscsi-inq", &["-e", "1", "-c", &page, &url]);
    }
    let capacity = run("iscsi-readcapacity16", &[&url]);
    assert!(
        capacity.contains(&(64 << 20).to_string()) || capacity.contains("131071"),
        "{capacity}"
    );

    // Several initiators and volumes at once: a copy from one volume to the other.
    let second = cluster.create("copy", "64MiB");
    let image = cluster.dir().join("image");
    random_image(&image, 8 << 20);
    if have("qemu-img") {
        run(
            "qemu-img",
            &[
                "convert",
                "-n",
                "-f",
                "raw",
                "-O",
                "raw",
                path(&image),
                &url,
            ],
        );
        run(
            "qemu-img",
            &["convert", "-n", "-f", "raw", "-O", "raw", &url, &second],
        );
        run(
            "qemu-img",
            &["compare", "-f", "raw", "-F", "raw", &url, &second],
        );
        cluster.verify("copy");
    }
    cluster.verify(VOLUME);
}

/// The byte ranges that `qemu-img map` reports as data.
fn mapped(url: &str) -> Vec<(u64, u64)> {
    let map: Vec<serde_json::Value> = serde_json::from_str(&run(
        "qemu-img",
        &["map", "-f", "raw", "--output=json", url],
    ))
    .expect("JSON");
    let number = |extent: &serde_json::Value, key| extent[key].as_u64().expect("a number");
    map.iter()
        .filter(|extent| extent["data"] == true)
        .map(|extent| (number(extent, "start"), number(extent, "length")))
        .collect()
}

#[test]
fn qemu_maps_what_was_written_and_not_discarded() {
    const MIB: u64 = 1 << 20;
    if !have("qemu-img") || !have("qemu-io") {
        return;
    }
    let cluster = TestCluster::three_nodes(&["--pool-size", "8GiB"]);
    let url = cluster.create(VOLUME, "6GiB");
    assert_eq!(mapped(&url), []);
    let io = |command| {
        run(
            "qemu-io",
            &["-f", "raw", "-d", "unmap", "-c", command, &url],
        )
    };
    for command in [
        "write 0 8M",
        "write 100M 4k",
        "write 5G 1M",
        "discard 2M 3M",
    ] {
        io(command);
    }
    let expected = [
        (0, 2 * MIB),
        (5 * MIB, 3 * MIB),
        (100 * MIB, 4096),
        (5 << 30, MIB),
    ];
    assert_eq!(mapped(&url), expected);

    // A node that missed a write must not hide it.
    cluster.kill("node-1");
    io("write 200M 8M");
    cluster.start("node-1");
    assert!(mapped(&url).contains(&(200 * MIB, 8 * MIB)));
}

fn path(path: &std::path::Path) -> &str {
    path.to_str().expect("a plain path")
}

#[test]
fn qemu_copies_an_image_while_two_nodes_die() {
    if !have("qemu-img") || !have("qemu-io") {
        return;
    }
    let cluster = TestCluster::up(&["--pools", "1"]);
    let url = cluster.create(VOLUME, "64MiB");
    // The limit makes the copy outlast the kills on a fast machine.
    cluster.ok(&["set-volume", VOLUME, "--write-bandwidth-limit", "12MiB"]);
    let image = cluster.dir().join("image");
    random_image(&image, 50_000_000 / 4096 * 4096);
    let mut copying = Command::new("qemu-img")
        .args([
            "convert",
            "-n",
            "-W",
            "-m",
            "8",
            "-f",
            "raw",
            "-O",
            "raw",
            path(&image),
            &url,
        ])
        .spawn()
        .expect("qemu-img is there");
    // Kill the nodes while the copy is writing. The logs of five replicas take 20 MiB.
    let written = || cluster.conditions(VOLUME).len() == 15 && taken(&cluster) > 28 << 20;
    wait_for("the copy to be under way", || written().then_some(()));
    cluster.kill("node-2");
    let at = taken(&cluster);
    wait_for("the copy to go on", || {
        (taken(&cluster) > at + (4 << 20) || ended(&mut copying)).then_some(())
    });
    cluster.kill("node-3");
    let status = wait_child(&mut copying, WAIT_TIMEOUT);
    assert!(status.success(), "qemu-img convert: {status}");
    compare(&image, &url);
    cluster.start("node-2");
    cluster.start("node-3");
    cluster.wait_in_sync(VOLUME);
    compare(&image, &url);

    let io = |command: &str| run("qemu-io", &["-f", "raw", "-c", command, &url]);
    for command in [
        "write -P 0xab 1M 64k",
        "write -z 4M 1M",
        "discard 8M 2M",
        "write -P 0xcd 512 512",
        "flush",
    ] {
        let said = io(command);
        assert!(!said.contains("failed"), "{command}: {said}");
    }
    for command in [
        "read -P 0xab 1M 64k",
        "read -P 0 4M 1M",
        "read -P 0 8M 2M",
        "read -P 0xcd 512 512",
    ] {
        let said = io(command);
        assert!(
            !said.contains("failed") && !said.contains("verification"),
            "{command}: {said}"
        );
    }
    cluster.verify(VOLUME);
}

/// The disk space used by node-1's replicas, in bytes.
fn taken(cluster: &TestCluster) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let files = std::fs::read_dir(cluster.home("node-1").join("pools/pool-1"))
        .into_iter()
        .flatten()
        .flatten();
    files
        .map(|entry| entry.metadata().map_or(0, |meta| meta.blocks() * 512))
        .sum()
}

fn ended(child: &mut std::process::Child) -> bool {
    child.try_wait().expect("a child of ours").is_some()
}

/// Compares the image with the volume, whose remainder must read as zeroes.
fn compare(image: &std::path::Path, url: &str) {
    let said = run(
        "qemu-img",
        &["compare", "-f", "raw", "-F", "raw", path(image), url],
    );
    assert!(said.contains("identical"), "{said}");
}
