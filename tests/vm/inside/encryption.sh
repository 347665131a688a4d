# shellcheck shell=bash
# An encrypted volume with the kernel's initiator and dm-crypt, for tests/vm/lvm.

cryptsetup_opens_the_image_of_an_encrypted_volume() {
    local device mount=/media/safe
    mkdir -p $mount
    echo 'correct horse' >passphrase
    cluster create-volume safe --size 16MiB --stripes 2 --chunk-size 256KiB --passphrase-file passphrase --kdf-memory 1MiB --kdf-passes 1
    cluster lock-volume safe
    refused 'wrong passphrase' cluster connect-volume safe <<<wrong
    device=$(cluster connect-volume safe <passphrase)
    mkfs.ext4 -q "$device"
    mount "$device" $mount
    write_file $mount/file 3
    refused 'is logged in' cluster export-image safe safe.luks --luks <passphrase
    umount $mount
    cluster disconnect-volume safe

    cluster export-image safe safe.luks --luks --luks-iterations 1000 <passphrase
    cluster delete-volume safe --yes
    refused 'no key' cryptsetup open safe.luks safe <<<wrong
    cryptsetup open safe.luks safe <passphrase
    e2fsck -fn /dev/mapper/safe
    mount -o ro /dev/mapper/safe $mount
    check_file $mount/file 3
    umount $mount
    cryptsetup close safe
    rm safe.luks
}
