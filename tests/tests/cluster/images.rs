//! Images: copies to and from files and pipes, and LUKS images that other programs open.

use crate::encryption::{login, shell};
use crate::support::*;

/// A sparse image whose length is not a multiple of a sector, and the contents of a volume that holds it.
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
    let cluster = TestCluster::up(&["--tls"]);
    let script = r#"
        cluster import-image image tank --stripes 2
        cluster export-image tank out; cmp out padded; is_sparse out
        refused 'already exists' cluster export-image tank out
        refused 'No space' cluster export-image tank /dev/full
        cluster export-image tank - | cluster import-image - copy --stripes 1 --no-export
        cluster export-image copy - | cmp - padded

        refused 'confirm with --yes' cluster import-image image copy
        refused 'not encrypted' cluster import-image image copy --yes --encrypt
        truncate -s 1M zeroes; cluster import-image zeroes copy --yes
        cluster export-image copy - | cmp - <(cat zeroes; tail -c +1048577 padded)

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
    session.test_unit_ready().await.expect("the initiator was not disturbed");
    assert_eq!(cluster.volume("tank")["access"]["initiators"].as_array().unwrap().len(), 1);
}

#[test]
fn luks_images_open_without_md99() {
    if !have("qemu-img") || !have("cryptsetup") {
        return;
    }
    let cluster = TestCluster::up(&[]);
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
        cluster import-image image plain --stripes 3 --no-export
        echo wrong | refused 'wrong passphrase' cluster export-image safe out; [ ! -e out ]
        cluster export-image safe out --passphrase-file passphrase; cmp out padded; is_sparse out
        cluster export-image safe safe.luks $luks; opens safe.luks
        cluster export-image plain - $luks >plain.luks; opens plain.luks
        echo wrong | refused 'No key' cryptsetup open --test-passphrase safe.luks

        cluster dev down --dir dev
        echo wrong | refused 'wrong passphrase' cluster read-replicas dev/node-2 --volume safe --output -
        cluster read-replicas dev/node-2 --volume safe --output - --passphrase-file passphrase | cmp - padded
        cluster read-replicas dev/node-3 --volume safe --output bare.luks $luks; opens bare.luks"#;
    shell(&cluster, &format!("{IMAGE}{script}"));
}
