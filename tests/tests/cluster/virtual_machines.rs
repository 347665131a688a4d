//! Hypervisors' images, libvirt's XML and hyperconverged hosts. `tests/vm/libvirt` runs a real
//! guest.

use crate::encryption::shell;
use crate::hosts::{Hosts, tokens};
use crate::manual::marked_blocks;
use crate::support::*;

#[test]
fn hypervisor_images_are_converted_and_read_other_files_only_if_allowed() {
    if !have("qemu-img") {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let script = r#"
        head -c 300000 /dev/urandom >raw; truncate -s 8M raw
        convert() { qemu-img convert -f raw raw "$@"; }
        imported() { cluster import-image "$1" disk --yes "${@:2}"; cluster export-image disk - | cmp - raw; }
        convert -O qcow2 -c base.qcow2
        cluster import-image base.qcow2 disk --replicas 1 --stripes 1 --no-export --snapshot base
        cluster export-image disk@base - | cmp - raw
        refused 'disk@base already exists' cluster import-image base.qcow2 disk --yes --snapshot base

        qemu-img create -q -f qcow2 -F qcow2 -b base.qcow2 overlay.qcow2
        convert -O qcow2 -o data_file=data split.qcow2
        convert -O vmdk -o subformat=monolithicFlat flat.vmdk
        convert -O vmdk parent.vmdk
        qemu-img create -q -f vmdk -F vmdk -b parent.vmdk child.vmdk
        for image in overlay.qcow2 split.qcow2 flat.vmdk child.vmdk; do
            refused --allow-external-files cluster import-image $image disk --yes
        done
        imported overlay.qcow2 --allow-external-files
        imported flat.vmdk --allow-external-files
        head -c 1000 base.qcow2 >truncated
        refused 'cannot be read' cluster import-image truncated disk --yes

        # Each image has other contents than the volume has before its import.
        for options in 'vmdk -o subformat=streamOptimized' vhdx vdi 'vpc -o force_size' 'vpc -o force_size,subformat=fixed'; do
            head -c 5000 /dev/urandom | dd of=raw bs=1k seek=4097 conv=notrunc status=none
            convert -O $options image
            imported image
        done
        convert -O qcow2 image
        imported <(cat image)"#;
    shell(&cluster, script);
}

#[test]
fn libvirt_xml_follows_the_access_list_and_never_has_the_secret() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("web", "4MiB");
    let open = cluster.ok(&["show-volume", "web", "--libvirt"]);
    let host = format!(
        "<host name='127.0.0.1' port='{}'/>",
        cluster.portal("gateway-1").port()
    );
    says(
        &open,
        &[
            "name='iqn.2026-11.io.md99:web/0'",
            &host,
            "cache='none'",
            "<target dev='vda' bus='virtio'/>",
        ],
    );
    assert!(!open.contains("secret"), "{open}");

    let script = r#"
        echo sixteen-byte-key >secret
        cluster allow-initiator web iqn.2026-01.com.example:web --chap-user "o'<&" --chap-secret-file secret >&2
        cluster allow-initiator web iqn.2026-01.com.example:backup --read-only >&2
        refused --initiator cluster show-volume web --libvirt
        refused allow-initiator cluster show-volume web --libvirt --initiator iqn.2026-01.com.example:other
        cluster show-volume web --libvirt --initiator iqn.2026-01.com.example:backup | grep -F '<readonly/>' >&2
        cluster show-volume web --libvirt --initiator iqn.2026-01.com.example:web --target sdb"#;
    let both = shell(&cluster, script);
    let id = both
        .split_once("<uuid>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    says(
        &both,
        &[
            "username='o&apos;&lt;&amp;'",
            &format!("uuid='{id}'"),
            "example:web'/>",
            "bus='scsi'",
        ],
    );
    assert!(
        !both.contains("sixteen") && !both.contains("readonly"),
        "{both}"
    );
}

#[test]
fn three_servers_with_gateways_follow_the_manual() {
    let Some(hosts) = Hosts::boot(3) else { return };
    let mut printed = String::new();
    for (mark, block) in marked_blocks("docs/hyperconverged.md") {
        let servers = match mark.as_str() {
            "on: server1" => 1..=1,
            "on: others" => 2..=3,
            other => panic!("unknown marker {other:?}"),
        };
        for number in servers {
            let mut block = block.replace("lvm:vg0", "/run/pool").replace("20G", "8M");
            if block.contains("NODE_TOKEN") {
                block = block.replace("NODE_TOKEN", &tokens(&printed)[0]);
            }
            printed += &hosts.ok(&format!("server{number}"), &block);
        }
    }
    says(&printed, &[", partner)"]);
    wait_until("a healthy cluster that survives a host failure", || {
        let said = stdout(&hosts.run("server1", "cluster status"));
        if said.contains("HEALTHY") && said.contains("survives 1 host failure") {
            Ok(())
        } else {
            Err(said)
        }
    });
    // The token is used up, so this repetition must need none.
    let again = format!(
        "cluster join {} --pool /run/pool --gateway --json",
        tokens(&printed)[0]
    );
    says(&hosts.ok("server3", &again), &["server3-gw"]);
    says(
        &hosts.ok("server3", "cluster list-gateways"),
        &["10.0.0.1:3260", "10.0.0.3:3260"],
    );
    hosts.ok("server3", "cluster allow-initiator web iqn.2026-01.com.example:web; cluster show-volume web --libvirt");
}
