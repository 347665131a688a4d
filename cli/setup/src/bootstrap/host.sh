# shellcheck shell=sh
# What `cluster bootstrap` does on a host. Every function is safe to repeat.

export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin" DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
unset MD99_CONFIG
umask 022
CONNECT_TIMEOUT_S=10
MAX_CONFIG_BYTES=1048576

fail() {
    echo "$*" >&2
    exit 1
}

# config PATH: prints a file in hexadecimal, because it may have any encoding. `configs.rs` reads it.
config() {
    [ -e "$1" ] || return 0
    bytes=$(od -An -v -tx1 -N $((MAX_CONFIG_BYTES + 1)) "$1") || fail "cannot read $1"
    echo "config $1 $(printf %s "$bytes" | tr -d ' \n')"
}

# probe PROGRAM...: prints the lines that facts.rs reads.
probe() {
    echo "hostname $(uname -n)"
    echo "machine $(uname -m)"
    [ -d /run/systemd/system ] || echo 'lacks systemd'
    for program; do command -v "$program" >/dev/null || echo "lacks $program"; done
    [ -z "$(dpkg --audit 2>/dev/null)" ] || echo 'dpkg interrupted'
    md99 --version 2>/dev/null | sed -n '1s/^[^ ]*/program/p'
    ip -o address show up scope global | sed -En '/ (secondary|temporary|deprecated) /d
        s/^[0-9]+: +([^ ]+) +inet6? +([^ ]+).*/address \1 \2/p'
    { ip -4 route show default && ip -6 route show default; } | sed -n 's/.* dev \([^ ]*\).*/route \1/p'
    ss -Hltn | sed -En 's/^([^ ]+ +){3}[^ ]*:([0-9]+) .*/port \2/p'
    if systemctl --quiet is-active firewalld; then echo 'firewall firewalld'; fi
    ufw status 2>/dev/null | sed -n 's/^Status: active/firewall ufw/p'
    for name in node.toml node.pending gateway.toml gateway.pending admin; do
        [ ! -e /etc/md99/$name ] || echo "file $name"
    done
    for file in /etc/md99/*.toml; do
        case ${file##*/} in node.toml | gateway.toml) ;; *) config "$file" ;; esac
    done
    for daemon in node gateway; do
        config /etc/md99/$daemon.toml
        [ ! -e /etc/md99/$daemon.pending ] || printf 'pending %s\n' "$(tr -d '\n' </etc/md99/$daemon.pending)"
    done
}

# reach ADDRESS PORT: a refusal shows that the port is reachable, before any daemon listens there.
reach() {
    # shellcheck disable=SC2016 # bash expands them.
    said=$(timeout $CONNECT_TIMEOUT_S bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>&1) && return
    said=${said##*: }
    [ "$said" = 'Connection refused' ] || echo "blocked TCP port $2 of $1 (${said:-no answer})"
}

# One broken repository must not stop the installation.
refresh_deb() { (when_free apt-get update) || true; }

refresh_rpm() { :; }

install_deb() {
    when_free dpkg --force-confold --configure -a &&
        when_free apt-get install -y --reinstall --no-remove --no-install-recommends -o Dpkg::Options::=--force-confold "$@"
}

install_rpm() { when_free dnf install -y --setopt=install_weak_deps=False "$@"; }

# optional INSTALLER PACKAGE...
optional() { ("$@") || { shift && echo "warning: could not install $*; md99 runs without"; }; }

# Red Hat's multipathd does not start without its main file. Only that family has mpathconf.
start_multipathd() {
    [ -e /etc/multipath.conf ] || ! command -v mpathconf >/dev/null || mpathconf --enable
    systemctl enable --now multipathd
}

# put MODE PATH TEXT
put() {
    mkdir -p "${2%/*}"
    printf %s "$3" >"$2"
    chmod "$1" "$2"
}

stage_program() {
    install -m 755 "$1" /usr/bin/.md99.new
    /usr/bin/.md99.new --version && return
    rm /usr/bin/.md99.new
    fail 'this program does not run here; build it on the oldest of the systems, or give --package'
}

# The program gets its name last, so a host that has it has everything.
commit_program() {
    systemd-sysusers md99.conf
    systemctl daemon-reload
    [ -e /usr/bin/cluster ] || [ -L /usr/bin/cluster ] || ln -s md99 /usr/bin/cluster
    sync -f /usr/bin /etc
    mv /usr/bin/.md99.new /usr/bin/md99
    sync /usr/bin
}

# open_firewalld INTERFACE any|SUBNET PORT...: a reload would drop the rules that are not permanent.
open_firewalld() {
    zone=$(firewall-cmd --get-zone-of-interface="$1" 2>/dev/null) || zone=$(firewall-cmd --get-default-zone)
    from=$2
    shift 2
    for port; do
        shift
        case $from in
            any) set -- "$@" --add-port="$port/tcp" && continue ;;
            *:*) family=ipv6 ;;
            *) family=ipv4 ;;
        esac
        set -- "$@" --add-rich-rule="rule family=$family source address=$from port port=$port protocol=tcp accept"
    done
    firewall-cmd --zone="$zone" --permanent "$@"
    firewall-cmd --zone="$zone" "$@"
}

open_ufw() {
    interface=$1 from=$2
    shift 2
    ufw allow in on "$interface" proto tcp from "$from" to any port "$(echo "$*" | tr ' ' ,)"
}

# ask ARGUMENT...: runs md99, and prints its messages. Only a failure also prints the JSON, which `cause.rs` reads. After a
# success, it holds the tokens of `init`.
ask() {
    { document=$(md99 "$@" --json) && return; } 2>&1
    printf 'failed-with %s\n' "$(printf %s "$document" | tr -d '\n')"
    return 1
}

# set_up init|join ARGUMENT...
set_up() { ask "$@" || exit 0; }

# The daemons may not have heard of the last host yet.
check_network() {
    for pause_s in 0 2 5; do
        sleep $pause_s
        said=$(ask check-network) && return
    done
    printf '%s\n' "$said"
    exit 0
}
