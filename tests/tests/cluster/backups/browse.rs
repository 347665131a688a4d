//! `browse`, and `serve-nbd` for a backup. The long test `tests/browse` covers `guestmount`.

use super::server::{ACCESS_KEY, BUCKET, SECRET_KEY, Server};
use super::*;
use crate::encryption::shell;
use crate::nbd::SERVERS;

const BROWSING: &str = include_str!("../../../browsing.sh");
/// Another test's new mount namespace would otherwise copy these mounts, and keep their loop
/// devices.
const PRIVATE_MOUNTS: &str = r#"
    [ -n "${IS_PRIVATE-}" ] || IS_PRIVATE=1 exec unshare --mount bash -Eeuo pipefail -c "$BASH_EXECUTION_STRING"
"#;
const SETUP: &str = r#"
    mkdir files; head -c 1M /dev/urandom >files/report; echo hello >files/note
    for name in key secret other; do head -c 32 /dev/urandom >$name; done
    import() { cluster import-image "$@" --replicas 1 --stripes 1; }
    make_ext4() { mkfs.ext4 -q -b 4096 -d files image 32M; }
    back_up() { cluster add-repository local "$PWD/repo" --key-file key; cluster backup-volume db --to local; }
    backup='db@latest --from repo --key-file key'
"#;

fn can_mount() -> bool {
    let has_devices = Path::new("/dev/fuse").exists() && Path::new("/dev/loop-control").exists();
    have_root()
        && can(has_devices, "FUSE and loop devices")
        && ["nbdfuse", "mkfs.ext4", "mkfs.xfs", "pgrep"]
            .into_iter()
            .all(have)
}

fn browsing(script: &str) {
    if can_mount() {
        let script = [PRIVATE_MOUNTS, SERVERS, BROWSING, SETUP, script].concat();
        shell(&TestCluster::one_node(&[]), &script);
    }
}

#[test]
fn synced_files_of_a_mounted_ext4_and_xfs_are_intact_and_the_snapshot_is_unchanged() {
    browsing(
        r#"
        capture ext4 32M; capture xfs 300M
        dumpe2fs -h ext4.img | grep needs_recovery
        for type in ext4 xfs; do
            import $type.img $type
            cluster create-snapshot $type --name monday
            browse $type@monday
            diff -r files "$old/files"
            findmnt -no OPTIONS "$old" | grep ^ro,nosuid,nodev,noexec
            refused 'Read-only' touch "$old/new"
            ctrl_c
        done
        cluster export-image ext4@monday - | cmp - ext4.img"#,
    );
}

#[test]
fn nothing_remains_after_ctrl_c_during_a_copy_an_unmount_or_a_kill() {
    browsing(
        r#"
        head -c 12M /dev/urandom >files/large
        make_ext4; import image db; back_up

        browse $backup
        mkfifo pipe
        dd if="$old/large" of=pipe bs=64k iflag=direct 2>copy.log & copy=$!
        exec {pipe}<pipe
        dd bs=64k count=1 iflag=fullblock <&$pipe >copied
        kill -INT -- -$browser
        eventually has_no_process $private
        cat <&$pipe >>copied
        if wait $copy; then false; fi
        grep 'Input/output error' copy.log
        cmp -n $(stat -c %s copied) copied files/large
        browse_ends 0

        browse $backup
        umount "$old"
        browse_ends 0

        browse $backup
        kill -KILL $(cat /tmp/$private/pid)
        browse_ends 1
        grep 'nbdfuse failed' browse.log
        [ -z "$(find repo/holds -name '*.reader.*')" ]

        browse $backup
        killed=$private
        kill -KILL $browser; wait $browser || true
        eventually has_no_process $killed
        browse $backup
        left_nothing $killed
        cmp files/report "$old/report"
        ctrl_c"#,
    );
}

#[test]
fn an_encrypted_backup_is_browsed_with_read_only_credentials_and_no_cluster() {
    if !can_mount() || !have("curl") {
        return;
    }
    let Some(mut minio) = Server::new("minio", free_ports(1)) else {
        return;
    };
    minio.start();
    let variables = format!(
        "endpoint={} owner={} user={ACCESS_KEY}:{SECRET_KEY} bucket={BUCKET}",
        minio.endpoint,
        minio.credentials().display()
    );
    let script = r#"
        make_ext4; import image db --encrypt --key-file secret
        store="s3://$bucket/md99 --endpoint $endpoint --key-file key"
        cluster add-repository offsite $store --credentials-file $owner
        cluster backup-volume db --to offsite
        cluster create-snapshot db --name monday
        browse db@monday --key-file secret
        cmp files/report "$old/report"
        ctrl_c
        cluster dev down --dir "${MD99_CONFIG%/*}"
        MD99_CONFIG=absent

        allowed='"Effect":"Allow","Action":["s3:GetObject","s3:ListBucket"],"Resource":["arn:aws:s3:::*"]'
        curl -sSf --noproxy '*' --aws-sigv4 aws:amz:us-east-1:sts --user $user $endpoint/ -o role \
            -d 'Action=AssumeRole&Version=2011-06-15' --data-urlencode 'Policy={"Version":"2012-10-17","Statement":[{'"$allowed}]}"
        field() { sed -n "s|.*<$1>\(.*\)</$1>.*|\1|p" role; }
        printf '[default]\naws_access_key_id=%s\naws_secret_access_key=%s\naws_session_token=%s\n' \
            $(field AccessKeyId) $(field SecretAccessKey) $(field SessionToken) >reader
        from="--from $store --credentials-file reader"
        refused --volume-key-file cluster browse db@latest "$old" $from
        refused 'wrong key file' cluster browse db@latest "$old" $from --volume-key-file other
        browse db@latest $from --volume-key-file secret
        grep -E 'db@latest is db@[0-9a-f]{12}' browse.log
        grep 'the repository is read-only' browse.log
        cmp files/report "$old/report"
        ctrl_c"#;
    browsing(&(variables + script));
}

#[test]
fn damage_fails_only_its_own_file_and_a_pruned_backup_fails_instead_of_reading_zeroes() {
    browsing(
        r#"
        head -c 8M /dev/urandom >files/large
        make_ext4; import image db; back_up
        pack=$(echo repo/packs/*/*); cp $pack intact
        printf damage | dd of=$pack bs=1 seek=4500000 conv=notrunc status=none
        browse $backup
        refused 'Input/output error' cmp files/large "$old/large"
        eventually grep 'is damaged' browse.log
        cmp files/report "$old/report"
        ctrl_c
        cp intact $pack

        mkdir view; mount --bind -o ro repo view
        browse db@latest --from view --key-file key
        cluster delete-backup local/db@latest
        refused 'Input/output error' cmp files/large "$old/large"
        eventually grep 'may have been pruned' browse.log
        ctrl_c
        refused 'no backup' cluster browse $backup "$old"

        cluster create-snapshot db --name monday
        browse db@monday
        cluster delete-snapshot db@monday
        is_unreadable() { ! dd if=/tmp/$private/image/$private of=/dev/null bs=4k skip=1024 count=1 iflag=direct; }
        eventually is_unreadable
        browse_ends 1
        grep 'has been deleted' browse.log"#,
    );
}

#[test]
fn every_outage_of_the_repository_is_reported_and_so_is_its_end() {
    browsing(
        r#"
        for outage in 1 2; do head -c 8M /dev/urandom >files/$outage; done
        make_ext4; import image db; back_up
        cp -a repo store
        browse db@latest --from store --key-file key
        has_said() { [ "$(grep -c "$1" browse.log)" -ge $outage ]; }
        for outage in 1 2; do
            mv store away
            cmp -i 6M -n 4096 files/$outage "$old/$outage" & reader=$!
            eventually has_said 'retrying for'
            mv away store
            wait $reader
            eventually has_said 'available again'
        done
        ctrl_c"#,
    );
}

#[test]
fn a_slow_mount_shows_its_progress() {
    browsing(
        r#"
        make_ext4; import image db; back_up
        mkdir slow
        printf '#!/bin/sh\ntimeout 60 sh -c "until [ -e go ]; do sleep 0.1; done"\nexec %s "$@"\n' "$(command -v mount)" >slow/mount
        chmod +x slow/mount
        PATH=$PWD/slow:$PATH start_browse local/db@latest
        eventually grep -E 'mounting db@[0-9a-f]{12}: [1-9].* read in' browse.log
        touch go
        read -r -t 60 -u "$ready" _
        find_private
        cmp files/report "$old/report"
        ctrl_c"#,
    );
}

#[test]
fn the_name_that_a_backup_gets_works_in_every_command() {
    if !have("nbdcopy") {
        return;
    }
    let script = r#"
        cp files/report image; import image db
        cluster add-repository local "$PWD/repo" --key-file key
        name=$(cluster backup-volume db --to local | grep -oE 'local/db@[0-9a-f]+')
        short=${name#local/}
        for spelling in $name local/db@latest "local $short" "local $name" \
            "repo $name --key-file key" "$PWD/repo/db@latest --key-file key"; do
            cluster read-backup $spelling - | cmp - image
        done
        for spelling in $name "db@latest --from local"; do
            serve $spelling --socket db.sock
            nbdcopy "$uri" - | cmp - image
            stop
        done
        refused 'does not open' cluster read-backup $name - --key-file other
        refused 'two repositories' cluster serve-nbd $name --from elsewhere --socket db.sock

        # This command finds no gateway beside its cluster file, as on another host.
        mkdir far; cp "$MD99_CONFIG" far
        refused 'host of gateway-1' cluster --config far/cluster.toml read-backup $name -
        cluster --config far/cluster.toml read-backup local/db@latest - --key-file key | cmp - image

        cluster dev down --dir "${MD99_CONFIG%/*}"
        MD99_CONFIG=absent
        refused 'location in place of its name' cluster read-backup $name -
        cluster read-backup repo/$short - --key-file key | cmp - image"#;
    shell(
        &TestCluster::one_node(&[]),
        &[SERVERS, SETUP, script].concat(),
    );
}

#[test]
fn bad_input_to_browse_names_its_cause_and_leaves_nothing() {
    browsing(
        r#"
        make_ext4; import image db; back_up
        truncate -s 1M blank; head -c 1M /dev/urandom >noise; head -c 1M image >cut
        for name in blank noise cut; do import $name $name; cluster create-snapshot $name --name a; done
        refused 'no file system' cluster browse blank@a new
        refused 'mount failed' cluster browse cut@a new
        refused 'guestmount is not installed' env PATH=/absent "$PROGRAM" browse noise@a new
        refused 'nbdfuse is not installed' env PATH=/absent "$PROGRAM" browse $backup new
        refused 'scratch file' env TMPDIR=absent "$PROGRAM" browse $backup new
        refused create-snapshot cluster browse db new
        refused 'no repository other' cluster browse other/db@latest new
        refused 'does not open' cluster browse db@latest new --from repo --key-file other
        [ ! -e new ]
        [ -z "$(find /tmp/md99-browse-*/mount-point -lname "$PWD/*" 2>/dev/null || true)" ]

        refused 'not empty' cluster browse $backup files
        refused 'Not a directory' cluster browse $backup key
        mkdir busy; mount -t tmpfs none busy
        refused 'another file system' cluster browse $backup busy
        mountpoint busy
        browse $backup
        refused 'another `cluster browse`' cluster browse $backup "$old"
        cmp files/report "$old/report"
        ctrl_c"#,
    );
}

#[test]
fn a_served_backup_takes_temporary_writes_and_its_hold_outlasts_a_deletion() {
    if !["nbdinfo", "nbdcopy", "qemu-io", "jq"]
        .into_iter()
        .all(have)
    {
        return;
    }
    let script = r#"
        cp files/report image; truncate -s 5M image; cat files/report >>image; truncate -s 8M image
        import image db; back_up
        refused 'needs a snapshot or a backup' cluster serve-nbd db --scratch --socket db.sock
        refused 'another secret' cluster serve-nbd db@a --key-file key --passphrase-file key --socket db.sock

        serve $backup --scratch --socket db.sock
        changes=(-c 'write -P 7 513 1000' -c 'write -z 512k 64k' -c 'write -P 9 3M 4k')
        cp image changed; qemu-io -f raw changed "${changes[@]}"; io "${changes[@]}"
        nbdcopy "$uri" - | cmp - changed
        stop

        serve $backup --socket db.sock
        nbdinfo --is read-only "$uri"
        cluster delete-backup local/db@latest
        cluster prune-repository local --yes
        nbdinfo --map --json "$uri" | jq -e 'map(select(.type == 0) | (.offset, .length) / 1048576) == [0, 1, 5, 1]'
        nbdcopy "$uri" - | cmp - image
        stop
        cluster prune-repository local --yes
        [ -z "$(find repo/packs repo/holds -type f)" ]"#;
    shell(
        &TestCluster::one_node(&[]),
        &[SERVERS, SETUP, script].concat(),
    );
}
