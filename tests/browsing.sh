# shellcheck shell=bash
# Shared by the tests of `cluster browse`. They set PROGRAM, and run as root in a scratch directory and a mount namespace.

old="old files"

# eventually COMMAND...: repeats the command until it succeeds, for a minute at most.
eventually() {
    for _ in {1..600}; do
        if "$@"; then return; fi
        sleep 0.1
    done
    echo "timed out: $*" >&2
    false
}

# start_browse NAME OPTION...: starts to mount on `old files`, in its own process group as a terminal's job would be.
start_browse() {
    rm -f ready && mkfifo ready
    setsid "$PROGRAM" browse "$1" "$old" "${@:2}" >ready 2>browse.log &
    browser=$!
    exec {ready}<ready
}

# Sets `private` to the name that the command's directory, mounts, loop device and processes all carry.
find_private() {
    private=$(find "/proc/$browser/fd" -lname '/tmp/md99-browse-??????' -printf '%l' 2>/dev/null) || true
    private=${private#/tmp/}
    [ -n "$private" ]
}

# browse NAME OPTION...: returns when the files are mounted.
browse() {
    start_browse "$@"
    read -r -t 900 -u "$ready" _ || { cat browse.log >&2 && false; }
    find_private
}

has_no_process() { ! pgrep -f "$1" >/dev/null; }
has_no_loop_device() { ! grep -qs "$1" /sys/block/loop*/loop/backing_file; }

# left_nothing PRIVATE
left_nothing() {
    [ ! -e "/tmp/$1" ]
    [ "$(grep -c "$1" /proc/self/mountinfo || true)" = 0 ]
    eventually has_no_process "$1"
    eventually has_no_loop_device "$1"
}

# browse_ends STATUS
browse_ends() {
    local status=0
    wait "$browser" || status=$?
    [ $status = "$1" ] || { cat browse.log >&2 && false; }
    [ -z "$(find . -maxdepth 1 -name "$old" 2>&1)" ]
    left_nothing "$private"
}

# ctrl_c [STATUS]
ctrl_c() {
    kill -INT -- "-$browser"
    browse_ends "${1-0}"
}

# capture ext4|xfs SIZE: makes TYPE.img, whose copy of the directory `files` is synced but still in the journal. The
# original stays mounted.
capture() {
    truncate -s "$2" "$1.live"
    "mkfs.$1" -q "$1.live"
    mkdir "$1"
    mount -o loop "$1.live" "$1"
    cp -r files "$1"
    sync "$1"/files/* "$1/files" "$1"
    cp --sparse=always "$1.live" "$1.img"
}
