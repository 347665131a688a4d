# shellcheck shell=bash disable=SC2154 # tests/run sets cache, target, work and EVERYTHING.
# The long tests of tests/run, and the record of their results.

# Without names they run in this order. `deployment` and `upgrade` install what `release` has made.
LONG_TESTS=(release bootstrap deployment upgrade arm64 rolling-upgrade released-examples api aws locality lvm disks healing snapshots multipath
    second-gateway remote-backup shutdown recovery libvirt proxmox nvme csi kubernetes read-scaling power-cuts power-cuts-lvm
    blackbox shares kubernetes-members kubernetes-upgrade network chaos soak simulation backup-seeds browse model hostile
    shipped-binary)
# The releases from which a rolling upgrade must work.
OLD_RELEASES=(a64ec05 455397e 7c33771 a50358f 1433424)
# One line for each run of a test: its name, result, commit and seconds, separated by tabs.
RESULTS=$target/long-tests.tsv

# The program under test.
program=''

build_program() {
    [ -z "$program" ] || return 0
    cargo build --release --locked --quiet && program=$target/release/cluster
}

# with_program SCRIPT [ARGUMENT...]
with_program() { build_program && "$1" --binary "$program" "${@:2}"; }

# tool NAME [ARGUMENT...]: runs a program of tests/build-tools.
tool() {
    local tools
    tools=$(tests/build-tools) && "$tools/$1" "${@:2}"
}

# The files of an earlier run stay until the new ones are complete.
release() {
    local files=$target/release-files
    rm -rf "$files.new"
    deploy/release --output "$files.new" && rm -rf "$files" && mv "$files.new" "$files"
}

# rolling_upgrade COMMIT
rolling_upgrade() {
    local old
    old=$(tests/old-release "$1") && with_program tests/rolling-upgrade --old "$old"
}

arm64() {
    local arm64=${MD99_ARM64-}
    [ -n "$arm64" ] || arm64=$(deploy/build-program arm64) || return
    with_program tests/arm64 --arm64 "$arm64"
}

api() { build_program && CLUSTER=$program tests/api/check; }

blackbox() {
    local checker=("$target/debug/blackbox" --logs "$target/blackbox" --jobs 4) plan status=0
    cargo build --locked --quiet --package blackbox || return
    for plan in last-pages only-copy-stopped damaged-boots-first dropped-flush only-copy-cut voter-forgets; do
        with_program "${checker[@]}" --plan $plan --seeds 4 --rounds 8 || status=1
    done
    with_program "${checker[@]}" --plan outages --seed $((RANDOM * 1000)) --seeds 36 --rounds 2 --keep-going || status=1
    with_program "${checker[@]}" --seed $((RANDOM * 1000)) --minutes 120 && return $status
}

backup_seeds() {
    MD99_BACKUP_SEEDS=0..3000 cargo nextest run --cargo-profile suite "${EVERYTHING[@]}" --lib \
        -E 'package(client_backup) and test(random_)'
}

network() {
    build_program || return
    MD99_TESTS_PROGRAM=$(realpath "$program") cargo nextest run --cargo-profile suite "${EVERYTHING[@]}" --run-ignored only --no-capture \
        -E 'binary_id(tests::cluster) and test(/^(network|drill|servers)::/)'
}

provide_cargo_deb() {
    provide dpkg-shlibdeps:dpkg-dev
    ! is_root || have cargo-deb || cargo install --locked cargo-deb
}

# What a kubelet needs, on the host or in a guest.
provide_kubernetes() {
    provide socat:socat containerd:containerd runc:runc etcd:etcd-server busybox:busybox-static
    [ -d /usr/lib/cni ] || install containernetworking-plugins || true
    provide_helm
}

provide_tofu() {
    local prefix=$cache/md99-tofu
    if have tofu || ! have micromamba; then return; fi
    if [ ! -d "$prefix/mirror/registry.opentofu.org" ]; then
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge opentofu=1.11.5 terraform-provider-aws=6.46.0 \
            </dev/null || return 0
        # The package files the provider under Terraform's registry.
        mkdir "$prefix/mirror"
        cp -al "$prefix/plugins/registry.terraform.io" "$prefix/mirror/registry.opentofu.org"
    fi
    export PATH=$PATH:$prefix/bin MD99_TOFU_PLUGINS=$prefix/mirror
}

long_test() {
    case $1 in
        release)
            provide apt-ftparchive:apt-utils lintian:lintian rpm:rpm rpmlint:rpmlint qemu-aarch64-static:qemu-user-static
            have aarch64-linux-gnu-strip || install binutils-aarch64-linux-gnu libgcc-s1-arm64-cross || true
            provide_cargo_deb
            ! is_root || have cargo-generate-rpm || cargo install --locked cargo-generate-rpm
            provide_helm
            can "$1" git helm cargo-deb cargo-generate-rpm && step "$1" release
            ;;
        deployment)
            provide lintian:lintian ansible-playbook:ansible-core
            can_boot_debian "$1" release-files lintian ansible-playbook python3 faketime && step "$1" tests/vm/deployment
            ;;
        upgrade)
            provide gpg:gpg gpg-agent:gpg-agent
            provide_cargo_deb
            can_boot_debian "$1" release-files git history dpkg-shlibdeps cargo-deb faketime && step "$1" tests/vm/upgrade
            ;;
        arm64)
            provide qemu-aarch64-static:qemu-user-static
            [ -e /usr/aarch64-linux-gnu/lib/libgcc_s.so.1 ] || install libgcc-s1-arm64-cross || true
            can "$1" qemu-aarch64-static qemu-iscsi ip jq && step "$1" arm64
            ;;
        rolling-upgrade)
            can "$1" git history qemu-iscsi jq curl || return
            local old
            for old in "${OLD_RELEASES[@]}"; do step "$1 from $old" rolling_upgrade "$old"; done
            ;;
        released-examples) can "$1" git history && step "$1" tests/released-examples ;;
        api) can "$1" curl venv && step "$1" api ;;
        aws)
            provide_tofu
            can "$1" tofu && step "$1" deploy/check aws
            ;;
        lvm) can_boot_debian "$1" faketime && step "$1" with_program tests/vm/lvm --long ;;
        remote-backup | read-scaling) can_boot_debian "$1" jq faketime && step "$1" with_program "tests/vm/$1" ;;
        disks)
            provide smartctl:smartmontools
            can_boot_debian "$1" smartctl && step "$1" with_program tests/vm/disks
            ;;
        healing | snapshots | multipath | second-gateway)
            can_boot_debian "$1" jq && step "$1" with_program "tests/vm/$1"
            ;;
        bootstrap | shutdown)
            can_boot_debian "$1" zstd faketime && step "$1" with_program "tests/vm/$1"
            ;;
        recovery)
            provide_s3_servers
            can_boot_debian "$1" minio jq debugfs && step "$1" with_program tests/vm/recovery
            ;;
        libvirt)
            provide libvirtd:libvirt-daemon virsh:libvirt-clients syslinux:syslinux mcopy:mtools mkfs.fat:dosfstools openssl:openssl
            can "$1" root qemu-iscsi qemu-system-x86_64 kernel libvirtd virsh syslinux mcopy mkfs.fat jq &&
                step "$1" with_program tests/vm/libvirt
            ;;
        proxmox)
            provide_perl_tls
            can_boot_debian "$1" jq perl-tls && step "$1" with_program tests/vm/proxmox
            ;;
        nvme | csi | shares)
            provide protoc:protobuf-compiler
            can_boot_debian "$1" jq curl zstd protoc && step "$1" with_program "tests/vm/$1"
            ;;
        kubernetes)
            provide_kubernetes
            can_boot_debian "$1" sidecars history kube-apiserver kubelet kubectl helm containerd runc etcd curl jq socat \
                faketime && step "$1" with_program tests/vm/kubernetes
            ;;
        kubernetes-upgrade)
            provide_kubernetes
            can_boot_debian "$1" sidecars history loop cgroup-v1 kube-apiserver kubelet kubectl helm containerd runc etcd curl jq socat &&
                step "$1" with_program tests/vm/kubernetes-upgrade
            ;;
        kubernetes-members)
            provide_kubernetes
            can "$1" root loop cgroup-v1 history qemu-iscsi kube-apiserver kubelet kubectl helm containerd runc etcd curl jq python3 &&
                step "$1" with_program tests/kubernetes/run --seed $RANDOM
            ;;
        power-cuts) can_cut_power "$1" && step "$1" with_program tests/vm/power-cuts --cuts 20 ;;
        power-cuts-lvm) can_boot_debian "$1" && step "$1" with_program tests/vm/power-cuts --cuts 10 --pools lvm ;;
        blackbox) can_run_blackbox "$1" && step "$1" blackbox ;;
        network) can "$1" root ip nft tc qemu-iscsi && step "$1" network ;;
        locality) can "$1" root ip qemu-iscsi curl jq && step "$1" with_program tests/locality ;;
        chaos) can "$1" root ip nft && step "$1" with_program tests/chaos --minutes 20 --seed $RANDOM ;;
        soak) can "$1" qemu-iscsi jq && step "$1" with_program tests/soak ;;
        simulation)
            step "clippy with the planted faults" cargo clippy --config tests/suite.toml --profile suite -p sim \
                --features mutants --all-targets -- -D warnings
            step "$1" cargo run --release --locked --quiet -p sim -- --seeds 3000
            ;;
        browse)
            provide guestmount:guestmount guestfish:guestfish pgrep:procps
            # libguestfs boots an installed kernel, which a container lacks.
            compgen -G '/boot/vmlinuz-*' >/dev/null || install "linux-image-cloud-$(dpkg --print-architecture)" || true
            can "$1" root loop guestmount guestfish lvs mkfs.xfs pgrep qemu-iscsi jq && step "$1" with_program tests/browse
            ;;
        backup-seeds) step "$1" backup_seeds ;;
        model) step "$1" tool model --mutants ;;
        hostile) step "$1" tool hostile --target all --seconds 60 ;;
        shipped-binary) step "$1" cargo clippy --release -- -D warnings ;;
    esac
}

# Uncommitted changes, or a tree without git, give a name that ends in -dirty.
current_commit() { git describe --always --dirty --abbrev=12 --exclude '*' 2>/dev/null || echo unknown-dirty; }

# has_passed NAME: whether the test's last run on this commit passed.
has_passed() {
    local commit
    commit=$(current_commit)
    [[ $commit != *-dirty ]] &&
        awk -v name="$1" -v commit="$commit" '$1 == name && $3 == commit && $2 != "skipped" { result = $2 }
            END { exit result != "passed" }' "$RESULTS"
}

run_and_record() {
    local began=$SECONDS result=failed commit passed failed skipped
    commit=$(current_commit)
    passed=$(<"$work/passed") failed=$(<"$work/failed") skipped=$(<"$work/skipped")
    long_test "$1" || true
    if [ "$(<"$work/skipped")" != "$skipped" ]; then
        result=skipped
    elif [ "$(<"$work/failed")" = "$failed" ] && [ "$(<"$work/passed")" != "$passed" ]; then
        result=passed
    fi
    printf '%s\t%s\t%s\t%s\n' "$1" $result "$commit" $((SECONDS - began)) >>"$RESULTS"
}

# long_tests [--binary FILE] [NAME...]
long_tests() {
    local names=() name
    while [ $# -gt 0 ]; do
        if [ "$1" = --binary ]; then
            program=$(cd "$caller_dir" && realpath -m -- "${2:-.}")
            [[ -f $program && -x $program ]] || { echo "tests/run: --binary needs an executable file" >&2 && exit 2; }
            shift
        elif [[ " ${LONG_TESTS[*]} " = *" $1 "* ]]; then
            names+=("$1")
        else
            echo "tests/run: there is no long test '$1'; see tests/run --list" >&2
            exit 2
        fi
        shift
    done
    mkdir -p "$target"
    touch "$RESULTS"
    if [ ${#names[@]} = 0 ]; then
        for name in "${LONG_TESTS[@]}"; do
            if has_passed "$name"; then
                echo "tests/run: $name has already passed on this commit"
                echo "$name" >>"$work/passed"
            else
                names+=("$name")
            fi
        done
    fi
    provide_toolchain
    provide_system_tools
    # The guests' kernel 6.12 is compressed with it.
    provide zstd:zstd
    for name in "${names[@]}"; do run_and_record "$name"; done
    echo "tests/run: the results are in $RESULTS"
}
