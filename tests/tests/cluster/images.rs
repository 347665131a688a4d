//! Images: copies to and from files and pipes, and LUKS images that other programs open.

use std::io::{Read, Write};
use std::process::{Child, Stdio};

use client::initiator::{Options, Session};
use client::iscsi::iqn;
use rustix::process::{Pid, Signal, kill_process};

use crate::encryption::{login, shell};
use crate::support::*;
use crate::upgrade::unpack_fixture;

/// A sparse image whose length is not a multiple of a sector, and the contents of a volume that
/// holds it.
const IMAGE: &str = r#"
    head -c 1500000 /dev/urandom >image
    truncate -s 9M image
    head -c 5000 /dev/urandom >>image
    cp --sparse=always image padded
    truncate -s %4096 padded
    is_sparse() { [ "$(du -k "$1" | cut -f1)" -lt 3000 ]; }
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_keep_their_contents_and_their_holes() {
    let cluster = TestCluster::three_nodes(&["--tls"]);
    let script = r#"
        cluster import-image image tank --stripes 2 --chunk-size 256KiB
        cluster export-image tank out; cmp out padded; is_sparse out
        refused 'already exists' cluster export-image tank out
        refused 'No space' cluster export-image tank /dev/full
        cluster export-image tank - | cluster import-image - copy --stripes 1 --no-export
        cluster export-image copy - | cmp - padded

        refused 'confirm with --yes' cluster import-image image copy
        refused 'not encrypted' cluster import-image image copy --yes --encrypt
        truncate -s 1M zeroes; cluster import-image zeroes copy --yes
        cluster export-image copy - | cmp - <(cat zeroes; tail -c +1048577 padded)

        printf short | cluster import-image - tank --yes
        cluster export-image tank - | cmp - <(printf short; tail -c +6 padded)
        cluster import-image image tank --yes --json | grep -q '"bytes": 9442184'
        refused 'larger than' cluster import-image <(head -c 10M /dev/zero) tank --yes
        cluster export-image tank - | cmp - padded

        refused 'larger than' cluster import-image image small --size 1M
        refused 'was removed' cluster import-image <(cat image) small --size 1M --stripes 1
        refused 'no volume small' cluster show-volume small
        printf 'QFI\373' >disk.qcow2; refused 'qemu-img convert' cluster import-image disk.qcow2 small
        cluster allow-initiator tank iqn.2026-11.io.md99:initiator"#;
    shell(&cluster, &format!("{IMAGE}{script}"));

    let session = login(&cluster, "tank").await;
    let script = r#"
        refused 'is logged in' cluster export-image tank live; [ ! -e live ]
        refused 'is logged in' cluster import-image image tank --yes
        cluster export-image tank live --force; cmp live padded
        [ -z "$(find . -name 'md99-unfinished-*')" ]"#;
    shell(&cluster, script);
    session
        .test_unit_ready()
        .await
        .expect("the initiator was not disturbed");
    assert_eq!(
        cluster.volume("tank")["access"]["initiators"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn luks_images_open_without_md99() {
    if !have("qemu-img") || !have("cryptsetup") {
        return;
    }
    let cluster = TestCluster::three_nodes(&[]);
    let script = r#"
        printf %s "$PASSPHRASE" >passphrase
        opens() {
            cryptsetup open --test-passphrase --key-file passphrase "$1"
            qemu-img convert --object secret,id=key,file=passphrase -O raw \
                --image-opts "driver=luks,key-secret=key,file.filename=$1" plain
            cmp plain padded
        }
        luks='--luks --luks-iterations 1000 --passphrase-file passphrase'
        # Chunks that are larger than a page of the block map make `read-replicas` reorder the most.
        cluster import-image image safe --stripes 2 --chunk-size 4M --passphrase-file passphrase $cheap
        cluster import-image image plain --stripes 3 --chunk-size 256KiB --no-export
        echo wrong | refused 'wrong passphrase' cluster export-image safe out; [ ! -e out ]
        cluster export-image safe out --passphrase-file passphrase; cmp out padded; is_sparse out
        cluster export-image safe safe.luks $luks; opens safe.luks
        cluster export-image plain - $luks >plain.luks; opens plain.luks

        cluster import-image safe.luks again --stripes 1 --passphrase-file passphrase $cheap
        cluster export-image again - --passphrase-file passphrase | cmp - padded
        echo wrong | refused 'wrong passphrase for the LUKS image' cluster import-image safe.luks again --yes
        cluster import-image safe.luks undecrypted --stripes 1 --no-export --raw
        cluster export-image undecrypted - | cmp - safe.luks
        # cryptsetup's header, with another hash and a slot other than the first, around data that qemu encrypts.
        truncate -s "$(stat -c %s safe.luks)" foreign.luks
        cryptsetup luksFormat -q --type luks1 --hash sha1 --key-size 512 --key-slot 3 --pbkdf-force-iterations 1000 \
            foreign.luks passphrase
        qemu-img convert -n --object secret,id=key,file=passphrase -f raw padded \
            --target-image-opts driver=luks,key-secret=key,file.filename=foreign.luks
        cluster import-image <(cat foreign.luks) foreign --stripes 1 --no-export --luks-passphrase-file passphrase
        cluster export-image foreign - | cmp - padded
        echo wrong | refused 'No key' cryptsetup open --test-passphrase safe.luks

        cluster dev down --dir dev
        echo wrong | refused 'wrong passphrase' cluster read-replicas dev/node-2 --volume safe --output -
        cluster read-replicas dev/node-2 --volume safe --output - --passphrase-file passphrase | cmp - padded
        cluster read-replicas dev/node-3 --volume safe --output bare.luks $luks; opens bare.luks"#;
    shell(&cluster, &format!("{IMAGE}{script}"));
}

/// A command whose standard input and output are pipes, so that it copies only as far as the test
/// lets it.
fn start(cluster: &TestCluster, args: &[&str]) -> Child {
    cluster
        .command(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Ends the command with `signal`, and returns its standard error.
fn interrupt(mut child: Child, signal: Signal) -> String {
    kill_process(Pid::from_child(&child), signal).unwrap();
    assert!(!wait_child(&mut child, WAIT_TIMEOUT).success());
    std::io::read_to_string(child.stderr.take().unwrap()).unwrap()
}

/// Waits until the gateway has the volume open again, and asserts that it admits no host.
async fn assert_withheld(cluster: &TestCluster, volume: &str) {
    let is_open = || cluster.volume(volume)["session"]["state"]["Open"]["gateway"] == "gateway-1";
    wait_for("the gateway's session", || is_open().then_some(()));
    cluster.wait_in_sync(volume);
    assert!(
        Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(volume)))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_is_served_again_however_its_export_dies() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    for signal in [Signal::HUP, Signal::KILL] {
        let mut export = start(&cluster, &["export-image", "tank", "-"]);
        export
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0; 512])
            .unwrap();
        assert!(
            Session::connect(cluster.portal("gateway-1"), &Options::new(iqn("tank")))
                .await
                .is_err()
        );
        interrupt(export, signal);
        login(&cluster, "tank").await.logout().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_imported_volume_is_not_served_until_it_is_completed_or_accepted() {
    let cluster = TestCluster::one_node(&[]);
    let import = || {
        let args = [
            "import-image",
            "-",
            "tank",
            "--size",
            "32M",
            "--replicas",
            "1",
            "--stripes",
            "1",
            "--yes",
        ];
        let mut import = start(&cluster, &args);
        // The command reads only 1 MiB before it has opened and marked the volume.
        import
            .stdin
            .as_mut()
            .unwrap()
            .write_all(&vec![1; 4 << 20])
            .unwrap();
        import
    };
    interrupt(import(), Signal::KILL);
    assert_withheld(&cluster, "tank").await;
    let script = r#"
        refused 'unfinished import' cluster export-image tank out
        cluster list-jobs >jobs; grep -q 'import:tank .* waiting' jobs
        refused 'export-volume --force' cluster cancel-job import:tank
        printf whole | cluster import-image - tank --yes"#;
    shell(&cluster, script);
    assert!(!cluster.ok(&["list-jobs"]).contains("import:tank"));
    let session = login(&cluster, "tank").await;
    assert!(session.read(0, 1).await.unwrap().starts_with(b"whole"));
    session.logout().await.unwrap();

    let error = interrupt(import(), Signal::TERM);
    assert!(
        error.contains("partly overwritten") && error.contains("export-volume tank --force"),
        "{error}"
    );
    assert_withheld(&cluster, "tank").await;
    shell(
        &cluster,
        "refused 'unfinished import' cluster export-volume tank; cluster export-volume tank --force",
    );
    login(&cluster, "tank").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn below_level_4_a_hang_up_exports_the_volume_again_and_a_failed_import_does_not() {
    let Some(cluster) = unpack_fixture("0.3.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.create("old", "8MiB");
    let mut export = start(&cluster, &["export-image", "old", "-"]);
    export
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0; 512])
        .unwrap();
    interrupt(export, Signal::HUP);
    login(&cluster, "old").await.logout().await.unwrap();

    shell(
        &cluster,
        "refused 'partly overwritten' cluster import-image <(head -c 9M /dev/zero) old --size 8M --yes",
    );
    assert!(cluster.volume("old")["export"].is_null());
}
