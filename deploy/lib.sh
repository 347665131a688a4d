# What the scripts that build packages share.
# shellcheck shell=bash disable=SC2034 # The scripts use the variables.

checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$checkout/target}")
maintainer="${DEBFULLNAME:-The md99 authors} <${DEBEMAIL:-authors@md99.invalid}>"
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$checkout" log -1 --format=%ct 2>/dev/null || date +%s)}
umask 022

fail() {
    echo "error: $1" >&2
    exit "${2:-1}"
}

# need COMMAND:PACKAGE...
need() {
    local pair
    for pair; do command -v "${pair%:*}" >/dev/null || fail "${pair%:*} is missing; run: apt-get install ${pair#*:}"; done
}

need_cargo() { cargo "$1" --version >/dev/null 2>&1 || fail "cargo-$1 is missing; run: cargo install --locked cargo-$1"; }

workspace_version() { sed -n 's/^version = "\(.*\)"/\1/p' "$checkout/Cargo.toml"; }

# The same inputs give the same archive.
pack() { tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$@"; }

# use_program FILE: sets `program`, its architecture as Debian and as the kernel name it, `arch` and `cpu`, and its `version`.
use_program() {
    program=$1
    [[ -f $program && -x $program ]] || fail "$program is not an executable file"
    need readelf:binutils
    case $(LC_ALL=C readelf --file-header "$program" 2>/dev/null) in
        *X86-64*) arch=amd64 cpu=x86_64 ;;
        *AArch64*) arch=arm64 cpu=aarch64 ;;
        *) fail "$program is not a program for amd64 or arm64" ;;
    esac
    if is_foreign; then
        need "qemu-$cpu-static:qemu-user-static" "$cpu-linux-gnu-strip:binutils-${cpu/_/-}-linux-gnu"
        [[ -e /usr/$cpu-linux-gnu/lib/libgcc_s.so.1 ]] ||
            fail "the libraries for $arch are missing; run: apt-get install libgcc-s1-$arch-cross"
    fi
    version=$(run_program --version) || fail "$program does not run on this host"
    [[ $version =~ ^cluster\ ([0-9][^ ]*) ]] || fail "$program is not md99's program"
    version=${BASH_REMATCH[1]}
}

is_foreign() { [[ $cpu != "$(uname -m)" ]]; }

run_program() {
    if is_foreign; then "qemu-$cpu-static" -L "/usr/$cpu-linux-gnu" "$program" "$@"; else "$program" "$@"; fi
}

# install_program FILE: copies the program without its symbols.
install_program() {
    local strip=strip
    ! is_foreign || strip=$cpu-linux-gnu-strip
    "$strip" --remove-section=.comment -o "$1" "$program"
    chmod 755 "$1"
}

# Fills `stage` with the generated files of a package, until the script ends.
fill_stage() {
    # cli/Cargo.toml names the directory, so builds in one checkout take turns.
    exec 9<"$checkout/deploy"
    flock 9
    stage=$checkout/deploy/stage
    trap 'rm -rf "$stage"' EXIT
    rm -rf "$stage"
    mkdir "$stage"
    install_program "$stage/md99"
    run_program generate man "$stage/man"
    gzip -9n "$stage"/man/*
    cp "$stage"/man/{cluster,md99}.1.gz
    run_program generate completions "$stage/completions"
    "$checkout/deploy/list-licenses" --notices >"$stage/THIRD-PARTY-NOTICES"
}

# Adds the units of a package to `stage`.
stage_units() {
    install -D -m 644 -t "$stage/units" "$checkout"/deploy/systemd/*.service
    sed -i -f "$checkout/deploy/packaged-units.sed" "$stage"/units/*
}

# debian_changelog PACKAGE VERSION
debian_changelog() {
    cat <<END
$1 ($2-1) unstable; urgency=medium

  * Package md99 $2.

 -- $maintainer  $(date -uR -d "@$SOURCE_DATE_EPOCH")
END
}
