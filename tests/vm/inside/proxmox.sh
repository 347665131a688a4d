# shellcheck shell=bash
# The hosts' side of tests/vm/proxmox.

LINKS=/dev/md99/tank

plugin() { t/call "$(<api)" "$@"; }

# add_storage API_URL TOKEN
add_storage() {
    echo "$1" >api
    await plugin on_add_hook password "$2"
}

set_up() {
    echo "InitiatorName=iqn.2026-01.test:$(uname -n)" >/etc/iscsi/initiatorname.iscsi
    dpkg --force-depends --install plugin.deb
    systemctl start multipathd
    systemctl restart iscsid
    add_storage "$@"
}

# receive_migration DISK SOURCE: what `qm start --migratedfrom SOURCE` asks of the storage.
receive_migration() { PVE_MIGRATED_FROM=$2 plugin activate_volume "$1"; }

# recover_guest ID DISK FENCED_HOST: what the HA manager does before it starts the guest here.
recover_guest() {
    mkdir -p /etc/pve/nodes/{"$HOSTNAME","$3"}/{qemu-server,lxc}
    echo "scsi0: tank:$2" >"/etc/pve/nodes/$HOSTNAME/qemu-server/$1.conf"
}

connects_to_own_gateway() {
    local device
    device=$(cluster connect-volume "$1")
    equal 'the owner' "$(cluster show-volume "$1" --json | jq -r .export)" "$HOSTNAME-gw"
    dd if=/dev/zero of="$device" bs=1M count=1 oflag=direct status=none
    cluster disconnect-volume "$1"
}

write_disk() {
    plugin activate_volume "$1"
    contents "$2" 1 | dd of="$LINKS/$1" bs=1M iflag=fullblock conv=fsync,nocreat status=none
}

check_disk() {
    plugin activate_volume "$1"
    contents "$2" 1 >expected
    dd if="$LINKS/$1" bs=1M count=1 iflag=direct status=none | cmp -n 1M - expected
}

deactivate() {
    plugin deactivate_volume "$1"
    is_clean
}

is_clean() {
    equal sessions "$(find /sys/class/iscsi_session -mindepth 1)" ''
    equal 'node records' "$(iscsiadm -m node 2>/dev/null || true)" ''
    equal maps "$(multipath -l)" ''
    equal WWIDs "$(grep -s '^/' /etc/multipath/wwids || true)" ''
    equal links "$(find /dev/md99 -type l)" ''
}

has_paths() { [ "$(multipath -ll "$(readlink -e "$LINKS/$1")" | grep -c 'active ready')" = "$2" ]; }

is_write_protected() { equal 'the read-only flag' "$(blockdev --getro "$LINKS/$1")" 1; }

open_disk_is_not_released() {
    refused 'open in process' md99-release "$2" 9<"$LINKS/$1"
    md99-release "$2"
    is_clean
}

# grows DISK MIB
grows() {
    plugin volume_resize "$1" $(($2 << 20)) 1 9<"$LINKS/$1"
    equal size "$(blockdev --getsize64 "$LINKS/$1")" $(($2 << 20))
}

# As with a container, the mount is not in the host's mount namespace. The backup mounts a snapshot, and never deactivates it.
container_is_backed_up() {
    local device
    ONE_GATEWAY=1 plugin alloc_image 200 raw '' 16384
    device=$(plugin map_volume "$1")
    [[ $(readlink -e "$device") = /dev/sd* ]] || fail "$device is not a plain disk"
    mkfs.ext4 -q "$device"
    mount "$device" /mnt
    write_file /mnt/file 1
    fsfreeze --freeze /mnt
    plugin volume_snapshot "$1" vzdump
    fsfreeze --unfreeze /mnt
    rm /mnt/file
    grows "$1" 24
    exec 8</mnt
    umount --lazy /mnt
    refused 'is mounted' plugin deactivate_volume "$1"
    exec 8<&-
    mount -o ro,noload "$(ONE_GATEWAY=1 plugin map_volume "$1" vzdump)" /mnt
    check_file /mnt/file 1
    umount --lazy /mnt
    plugin volume_snapshot_delete "$1" vzdump
    [ ! -L "$device@vzdump" ] || fail "the snapshot is still attached"
}

is_exported_and_imported() {
    local copy
    plugin volume_export "$1" raw+size >stream
    head -c 2M stream | refused 'bytes early' plugin volume_import "$1" raw+size '' '' '' 1
    copy=$(plugin volume_import "$1" raw+size '' '' '' 1 <stream)
    equal "the copy's name" "$copy" "tank:${1%0}1"
    cmp "$(plugin map_volume "${copy#*:}")" "$LINKS/$1"
    plugin free_image "${copy#*:}"
}

odd_disk_has_its_exact_size() {
    local disk=vm-300-disk-0
    plugin alloc_image 300 raw '' 1025
    write_disk $disk odd
    equal size "$(blockdev --getsize64 "$LINKS/$disk")" $((1025 << 10))
    check_disk $disk odd
    grows $disk 2
    plugin free_image $disk
    equal cuts "$(dmsetup ls | grep md99-cut || true)" ''
}

create_volume_groups() {
    vgcreate host "$(disk local)"
    vgcreate guest "$LINKS/$1"
    lvcreate --name root --size 4M --activate n --zero n guest
    plugin deactivate_volume "$1"
}

# volume_group_is_hidden DISK FILTER
volume_group_is_hidden() {
    plugin activate_volume "$1"
    # Without the filter, the host takes the guest's volume group.
    await test -b /dev/guest/root
    refused 'held by guest-root' plugin deactivate_volume "$1"
    vgchange --activate n guest
    plugin deactivate_volume "$1"

    sed -i "/^devices {/a $2" /etc/lvm/lvm.conf
    plugin activate_volume "$1"
    udevadm settle
    equal 'the volume groups' "$(vgs --noheadings -o name | xargs)" host
    plugin deactivate_volume "$1"
}

# The stand-in for virsh fails its first start, as libvirt does while the volume is not served.
guest_starts_at_the_second_attempt() {
    cat >/usr/local/bin/virsh <<'EOT'
#!/bin/sh
[ "$1" = start ] || exit 0
if mkdir /run/attempted; then exit 1; fi
echo "$2" >/run/started
EOT
    chmod +x /usr/local/bin/virsh
    systemctl enable --now guest@web.service
    await grep -sx web /run/started
}
