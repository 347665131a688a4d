#!/usr/bin/perl -T
# What the plugin decides without a cluster.

use v5.36;

use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Temp qw(tempdir);
use IO::Socket::SSL;
use IO::Socket::SSL::Utils qw(CERT_create PEM_cert2file);
use POSIX ();
use Test::More;

use Caller;
use Checks qw(refused);
use MD99::Util qw(remember write_file);

my $plugin = 'PVE::Storage::Custom::MD99Plugin';
my $dir = tempdir(CLEANUP => 1);
local $MD99::Util::RUN_DIR = $dir;
local $PVE::Storage::Custom::MD99Plugin::TOKEN_DIR = $dir;

subtest 'names' => sub {
    for my $name (qw(vm-100-disk-0 vm-100-cloudinit vm-100-state-before_upgrade vm-100-fleece-2)) {
        is_deeply [$plugin->parse_volname($name)], ['images', $name, 100, undef, undef, undef, 'raw'], $name;
    }
    ok(($plugin->parse_volname('base-9-disk-1'))[5], 'a template is recognised');
    for my $name ('disk', 'vm-1-', 'vm-1-a/../b', "vm-1-a\n", 'vm-1-a@b', 'vm-1-' . 'x' x 129) {
        refused sub { $plugin->parse_volname($name) }, qr/invalid disk name/, 'a malformed name is refused';
    }
    is scalar $plugin->path({}, 'vm-1-disk-0', 'tank', 'monday'), '/dev/md99/tank/vm-1-disk-0@monday', 'a path needs no cluster';
    refused sub { $plugin->path({}, 'vm-1-disk-0', 'tank', '../x') }, qr/invalid snapshot name/, 'a path stays in its directory';
};

subtest 'the version of the storage API' => sub {
    my $version;
    no warnings 'once';    ## no critic (ProhibitNoWarnings)
    local *PVE::Storage::APIVER = sub { $version };
    $version = 11;
    is $plugin->api, 11, 'an older host gets its own';
    $version = 17;
    is $plugin->api, 15, 'a newer host gets the tested one';
};

subtest 'addresses' => sub {
    is_deeply [MD99::Api::parse_servers('https://a:8099/,https://[fd00::1]/md99/api/v1,http://127.0.0.1:1')],
        ['https://a:8099', 'https://[fd00::1]/md99', 'http://127.0.0.1:1'], 'a list is split';
    for my $list ('http://server1:8099', 'http://127.0.0.1.example', 'server1', 'https://a@b', q{}) {
        refused sub { MD99::Api::parse_servers($list) }, qr{give --md99-api https://}, "'$list' is refused";
    }
};

subtest 'status while the API does not answer' => sub {
    my ($certificate, $key) = CERT_create(CA => 1, purpose => 'sslCA,server', subjectAltNames => [[IP => '127.0.0.1']]);
    PEM_cert2file($certificate, "$dir/ca.crt");
    my $listener = IO::Socket::SSL->new(LocalAddr => '127.0.0.1', Listen => 8, SSL_cert => $certificate, SSL_key => $key);
    my $server = fork // die "cannot fork: $!\n";
    if (!$server) {
        # Like an API without a quorum, it completes the handshake and is then silent.
        alarm 120;
        my @connections = map { scalar $listener->accept } 1 .. 3;
        POSIX::_exit(0);
    }
    my $address = 'https://127.0.0.1:' . ($listener->sockport =~ /(\d+)/)[0];
    my $storage = Caller->new('tank', 'md99-api' => $address, 'md99-ca' => "$dir/ca.crt");
    write_file("$dir/tank.pw", 'token');
    remember('tank.space', (time - 10) . ' 1000 600');
    is_deeply [$storage->call('status')], [1000, 600, 400, 1], 'recent figures are used';
    remember('tank.space', (time - 100) . ' 1000 600');
    refused sub { $storage->call('status') }, qr/unavailable.*timed out.*cluster status/, 'old figures are not';
    kill KILL => $server;
    waitpid $server, 0;
};

subtest 'a server without an admin identity' => sub {
    my $problem = '{"code":"denied","reason":"denied","detail":"access denied","next":"give it one"}';
    no warnings qw(once redefine);    ## no critic (ProhibitNoWarnings)
    local *HTTP::Tiny::request = sub ($, $, $url, @) {
        return $url =~ m{:1/} ? { status => 403, content => $problem } : { status => 201, content => '{"name":"new"}' };
    };
    my $servers = 'http://127.0.0.1:1,http://127.0.0.1:2';
    my $api = MD99::Api->new(storage => 'pair', servers => $servers, token => 'token', timeout_s => 60);
    is $api->request(POST => '/volumes')->{name}, 'new', 'the next server is asked';
};

subtest 'too few storage nodes' => sub {
    my $problem = '{"code":"unavailable","reason":"too-few-nodes","detail":"node-3 is down","next":"start it"}';
    no warnings qw(once redefine);    ## no critic (ProhibitNoWarnings)
    local *HTTP::Tiny::request = sub { return { status => 503, content => $problem } };
    my $api = MD99::Api->new(storage => 'tank', servers => 'http://127.0.0.1:1', token => 'token', timeout_s => 60);
    refused sub { $api->request(POST => '/volumes') }, qr/\Amd99: node-3 is down; start it/, 'the API is not blamed';
};

subtest 'a resize that waits for moves' => sub {
    my $problem = '{"code":"timed-out","reason":"busy","detail":"its replicas are moving","next":"GET the job"}';
    no warnings qw(once redefine);    ## no critic (ProhibitNoWarnings)
    local *HTTP::Tiny::request = sub { return { status => 504, content => $problem } };
    local *MD99::Storage::get = sub { return { name => 'pve-1', size_bytes => 4096, labels => {} } };
    write_file("$dir/tank.pw", 'token');
    my $storage = Caller->new('tank', 'md99-api' => 'http://127.0.0.1:1');
    refused sub { $storage->call(volume_resize => 'vm-1-disk-0', 8192) },
        qr/moving; .*resize:pve-1.*repeat the resize/, 'the user learns when to repeat it';
};

subtest 'uses of a device' => sub {
    local $MD99::Device::ROOT = "$dir/root";
    my $put = sub ($path, $text = q{}) { make_path(dirname("$dir/root/$path")); write_file("$dir/root/$path", "$text\n") };
    $put->('sys/block/sdb/dev', '8:16');
    $put->('sys/block/sdb/sdb1/partition');
    $put->('sys/block/sdb/sdb1/dev', '8:17');
    $put->('proc/self/mountinfo', '30 1 8:1 / / rw - ext4 /dev/sda1 rw');
    $put->('proc/7/fd/0');
    symlink '/dev/sdbb', "$dir/root/proc/7/fd/3";
    is_deeply [MD99::Device::uses('sdb')], [], 'other devices do not count';

    symlink '/dev/sdb', "$dir/root/proc/7/fd/4";
    $put->('sys/fs/ext4/sdb/options');
    $put->('sys/block/sdb/sdb1/holders/dm-0');
    $put->('sys/block/dm-0/dm/name', 'vg-lv');
    is_deeply [MD99::Device::uses('sdb')], ['/dev/sdb is mounted', '/dev/sdb1 is held by vg-lv', '/dev/sdb is open in process 7'],
        "a container's mount, a holder and a reader count";

    $put->('sys/block/dm-1/holders/dm-2');
    $put->('sys/block/dm-2/dm/uuid', 'part1-mpath-33');
    $put->('sys/block/dm-2/dev', '253:2');
    is_deeply [MD99::Device::uses('dm-1')], [], "a map's idle partition does not count";
    $put->('proc/self/mountinfo', '30 1 253:2 / /mnt rw - vfat /dev/dm-2 rw');
    is_deeply [MD99::Device::uses('dm-1')], ['/dev/dm-2 is mounted'], 'its mounted partition counts';

    $put->('sys/block/sdd/holders/dm-3');
    $put->('sys/block/dm-3/dm/uuid', 'md99-cut-tank');
    is_deeply [MD99::Device::uses('sdd')], [], 'an idle cut does not count';
    $put->('sys/fs/ext4/dm-3');
    is_deeply [MD99::Device::uses('sdd')], ['/dev/dm-3 is mounted'], 'a mounted cut counts';

    $put->('sys/block/sdc/holders/dm-1');
    $put->('sys/block/dm-1/dm/uuid', 'mpath-33');
    $put->('proc/8/comm', 'multipathd');
    $put->('proc/8/fd/0');
    symlink '/dev/sdc', "$dir/root/proc/8/fd/5";
    is_deeply [MD99::Device::uses('sdc')], [], "a path's map and multipathd do not count";
    $put->('sys/block/sdc/holders/dm-0');
    is_deeply [MD99::Device::uses('sdc')], ['/dev/sdc is held by vg-lv'], 'a logical volume beside the map counts';
    symlink '/dev/sdc', "$dir/root/proc/7/fd/5";
    is((MD99::Device::uses('sdc'))[-1], '/dev/sdc is open in process 7', 'another process with the path open counts');
};

done_testing;
