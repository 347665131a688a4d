//! `serve-nbd` with libnbd's tools, qemu and fio.

use crate::encryption::shell;
use crate::manual::marked_blocks;
use crate::support::*;

/// `serve ARGS...` starts a server, and sets `uri` and `server`. `ends STATUS` waits for its exit.
pub const SERVERS: &str = r#"
    trap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT
    serve() {
        rm -f ready; mkfifo ready
        "$PROGRAM" serve-nbd "$@" >ready 2>server.log &
        server=$!
        read -r uri <ready || { cat server.log >&2; false; }
    }
    ends() { local status=0; wait $server || status=$?; [ $status = "$1" ] || { cat server.log >&2; false; }; }
    stop() { kill $server; ends 0; }
    io() { qemu-io -f raw "$uri" "$@" >&2; }
"#;

fn have_clients() -> bool {
    ["nbdinfo", "nbdcopy", "qemu-img", "fio", "jq", "openssl"]
        .into_iter()
        .all(have)
}

#[test]
fn a_volume_takes_writes_and_its_changed_blocks_turn_one_snapshot_into_the_next() {
    if !have_clients() {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let [(_, incremental_copy)] = &marked_blocks("docs/nbd.md")[..] else {
        panic!("the page has one tested block")
    };
    let script = r#"
        cluster create-volume tank --size 8MiB --stripes 5 --chunk-size 256KiB --replicas 1 --no-export >&2
        head -c 3M /dev/urandom >raw; truncate -s 8M raw
        serve tank --socket 'a b&c.sock'
        [ "$(stat -c %a 'a b&c.sock')" = 600 ]
        nbdinfo --json "$uri" | jq -e '.exports[0] | .can_flush and .can_fua and .can_trim and .can_zero and .can_multi_conn'
        nbdcopy --flush raw "$uri"
        qemu-img compare -f raw -F raw raw "$uri"
        refused 'another server' cluster serve-nbd tank --socket 'a b&c.sock'
        refused 'only one owner' cluster serve-nbd tank --socket other.sock
        stop
        [ ! -e 'a b&c.sock' ]; [ ! -e other.sock ]
        cluster create-snapshot tank --name sunday

        cluster resize-volume tank --size 12MiB
        serve tank --socket tank.sock
        io -c 'write -f -P 7 513 1000' -c 'discard 1M 64k' -c 'write -z 2M 4608' -c 'write -z -u -f 2560k 8k' \
            -c 'write -P 9 11M 4k' -c 'read -P 7 513 1000' -c 'read -P 0 1M 64k' -c 'read -P 0 2M 4608' -c 'read -P 0 2560k 8k'
        fio --name=verify --ioengine=nbd --uri="$uri" --rw=randwrite --bs=4k --iodepth=16 --offset=4M --size=1M --verify=crc32c
        nbdinfo --map --json "$uri" | jq -e 'any(.offset == 1048576 and .length == 65536 and .type == 3)'
        cluster create-snapshot tank --name monday
        kill -KILL $server; ends 137

        serve tank@sunday --socket tank.sock
        nbdcopy "$uri" tank.img
        cmp tank.img raw
        refused 'read-only' nbdcopy raw "$uri"
        refused 'no export named' nbdinfo --size 'nbd+unix:///other?socket=tank.sock'
        stop
        serve tank@monday --socket tank.sock --changes-since sunday
        nbdinfo --list "$uri" | grep -F 'export="tank@monday"'
        changed=$(nbdinfo --map=qemu:dirty-bitmap:sunday --json "$uri" | jq 'map(select(.type == 1).length) | add')
        [ "$changed" = $(((4 + 64 + 8 + 8 + 4 + 1024) * 1024)) ] || { echo "$changed bytes changed" >&2; false; }
        INCREMENTAL_COPY
        cluster export-image tank@monday - | cmp - tank.img
        qemu-img convert -f raw -O qcow2 "$uri" tank.qcow2
        qemu-img compare -F raw tank.qcow2 tank.img

        cluster delete-snapshot tank@monday
        for _ in {1..300}; do nbdcopy "$uri" null: || break; sleep 0.1; done
        ends 1
        grep -F 'has been deleted' server.log
        refused 'no snapshot monday' cluster serve-nbd tank@sunday --socket tank.sock --changes-since monday
        refused 'not a socket' cluster serve-nbd tank@sunday --socket raw"#;
    shell(
        &cluster,
        &(SERVERS.to_owned() + &script.replace("INCREMENTAL_COPY", incremental_copy)),
    );
}

#[test]
fn tls_admits_only_certified_clients_to_an_encrypted_volume() {
    if !have_clients() {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let script = r#"
        certify() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$2" \
            -keyout $1/$2-key.pem -out $1/$2-cert.pem "${@:3}"; }
        for dir in ours theirs; do
            mkdir $dir; certify $dir ca
            leaf="-CA $dir/ca-cert.pem -CAkey $dir/ca-key.pem -addext basicConstraints=CA:FALSE"
            certify $dir server $leaf -addext subjectAltName=IP:127.0.0.1
            certify $dir client $leaf
        done
        mkdir anonymous; cp ours/ca-cert.pem anonymous; cp ours/ca-cert.pem theirs
        head -c 32 /dev/urandom >key; head -c 1M /dev/urandom >raw; truncate -s 4M raw
        cluster create-volume tank --size 4MiB --replicas 1 --encrypt --key-file key
        tls='--listen 127.0.0.1:0 --tls-cert ours/server-cert.pem --tls-key ours/server-key.pem'
        refused --tls-client-ca cluster serve-nbd tank $tls
        tls+=' --tls-client-ca ours/ca-cert.pem'
        refused unexport-volume cluster serve-nbd tank $tls --key-file key
        cluster unexport-volume tank
        head -c 32 raw >wrong-key
        refused "wrong key" cluster serve-nbd tank $tls --key-file wrong-key

        serve tank $tls --key-file key
        port=${uri##*:}
        as() { echo "$uri/?tls-certificates=$1"; }
        refused TLS nbdinfo "nbd://127.0.0.1:$port"
        for dir in anonymous theirs; do refused nbdinfo: nbdinfo --size "$(as $dir)"; done
        printf '\0\0\0\3IHAVEOPT\0\0\0\7\377\377\377\377' >/dev/tcp/127.0.0.1/$port
        nbdcopy raw "$(as ours)"
        stop
        cluster create-snapshot tank --name a
        serve tank@a $tls --key-file key
        qemu-img compare --object tls-creds-x509,id=tls,dir=ours,endpoint=client --image-opts \
            driver=nbd,host=127.0.0.1,port=${uri##*:},tls-creds=tls driver=file,filename=raw
        stop

        serve tank --read-only --socket tank.sock --key-file key
        nbdinfo --is read-only "$uri"
        nbdcopy "$uri" - | cmp - raw
        cluster export-volume tank
        refused 'nbd_' nbdcopy "$uri" null:
        ends 1
        grep -F 'taken over' server.log"#;
    shell(&cluster, &(SERVERS.to_owned() + script));
}
