#!/usr/bin/perl -T
# How an activation asks for its host's gateway, and that no answer makes it fail. The API and the initiator are stand-ins.

use v5.36;

use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use JSON::PP;
use Test::More;

use Caller;
use MD99::Util qw(read_file write_file);

my $dir = tempdir(CLEANUP => 1);
local $MD99::Util::RUN_DIR = $dir;
local $PVE::Storage::Custom::MD99Plugin::TOKEN_DIR = $dir;
local $MD99::Guests::NODES_DIR = "$dir/nodes";
write_file("$dir/tank.pw", 'token');

my $INITIATOR = 'iqn.2026-01.test:a';
my @BEFORE = qw(10.0.0.2:3260 10.0.0.3:3260);
my @AFTER = qw(10.0.0.1:3260 10.0.0.3:3260);

my sub answer ($status, $document) { return { status => $status, content => encode_json($document) } }

my sub problem ($status, $code) { return answer($status, { code => $code, detail => "it is $code", next => 'wait' }) }

my sub connection (@addresses) {
    my @portals = map { +{ address => $addresses[$_], tag => $_ + 1, role => $_ ? 'partner' : 'owner' } } keys @addresses;
    return answer(200, { portals => \@portals, serial => 'serial', wwid => '33' });
}

# Activates a disk. `near` is the answer to the request for a move, and `later` is the connection once it has been sent. With
# `is_silent`, that request takes all of the activation's time. The hosts in `admitted` are on the access list, and `sessions`
# is the answer that lists the sessions. Returns the `portals` of the login, the `changes` that the API received, the `near`
# request and the `warnings`.
my sub activate (%case) {
    my %result = (warnings => q{});
    my %volume = (name => 'pve-1', iqn => 'iqn.x:pve-1', size_bytes => 4096, read_only => $case{read_only});
    $volume{labels} = { 'proxmox/disk' => 'vm-1-disk-0' };
    my @entries = map { +{ initiator => "iqn.2026-01.test:$_", chap_user => $_ } } ($case{admitted} // [])->@*;
    # Each request is sent from a child process, so files record them.
    write_file("$dir/$_", q{}) for qw(changes near);
    no warnings qw(once redefine);    ## no critic (ProhibitNoWarnings)
    local *HTTP::Tiny::request = sub ($, $method, $url, $request) {
        my ($route) = $url =~ m{/api/v1/volumes(?:/pve-1/(\w+))?};
        my $change = $method eq 'DELETE' ? 'revoke-' . $url =~ s/.*%3A//r : $route;
        write_file("$dir/changes", read_file("$dir/changes") . " $change") if $method ne 'GET';
        return $case{sessions} // answer(200, { items => [] }) if $url =~ m{/sessions};
        return answer(200, { items => [\%volume] }) if !$route;
        return answer(200, { initiators => \@entries }) if $route eq 'access';
        return -s "$dir/near" ? $case{later} // connection(@AFTER) : connection(@BEFORE) if $route eq 'connection';
        write_file("$dir/near", $request->{content});
        return $case{near};
    };
    local *MD99::Api::clock_gettime = sub (@) { $case{is_silent} && -s "$dir/near" ? 1000 : 0 };
    local *MD99::Storage::hostname = sub { 'a.example' };
    local *MD99::Initiator::name = sub { $INITIATOR };
    local *MD99::Initiator::run = sub (@) { $case{ip} // die "ip failed\n" };
    local *MD99::Initiator::attach = sub ($, $target, $admit) {
        $admit->('secret', 'target secret') if !$case{is_attached};
        $result{portals} = [map { $_->{address} } $target->{portals}->@*];
    };
    local $SIG{__WARN__} = sub ($text) { $result{warnings} .= $text };
    # qemu-server sets it to the empty string for an ordinary start.
    local $ENV{PVE_MIGRATED_FROM} = $case{migrated_from} // q{};
    Caller->new('tank', 'md99-api' => 'http://127.0.0.1:1')->call(activate_volume => 'vm-1-disk-0');
    return { %result, changes => [split q{ }, read_file("$dir/changes")], near => decode_json(read_file("$dir/near") || '{}') };
}

subtest 'a start' => sub {
    my $ip = '1: lo    inet 10.0.0.1/32 scope global lo\ 2: vmbr0    inet6 fd00::1/64 scope global \ valid_lft forever';
    my $start = activate(near => connection(@AFTER), later => problem(500, 'internal'), ip => $ip);
    is_deeply $start->{changes}, [qw(access near)], 'the host is admitted before the move';
    is_deeply $start->{near}, { host => [qw(a 10.0.0.1 fd00::1)], initiator => $INITIATOR, migrating => JSON::PP::false },
        'the request names the host and its addresses';
    is_deeply $start->{portals}, \@AFTER, 'the host logs in to the new portals';
    is $start->{warnings}, q{}, 'nothing is reported';
    is_deeply activate(near => connection(@AFTER))->{near}{host}, ['a'], 'the name is enough if the addresses are unknown';
    my $many = join q{ }, map { "inet 10.0.1.$_/24" } 1 .. 100;
    is scalar activate(near => connection(@AFTER), ip => $many)->{near}{host}->@*, 64, "the list stays within the API's limit";
};

subtest 'other activations' => sub {
    my $migration = activate(near => connection(@AFTER), migrated_from => 'b');
    ok $migration->{near}{migrating}, 'a live migration says so';
    is_deeply $migration->{changes}, [qw(access near)], 'its target is admitted before the move';
    is_deeply activate(is_attached => 1)->{changes}, [], 'an attached disk is not moved';
    is_deeply activate(read_only => 1)->{changes}, ['access'], 'a template is not moved';
};

# Gives the hosts a, b and c only these guests. The keys are files below a host's directory, and the values are disks.
my sub place_guests (%disks) {
    remove_tree("$dir/nodes");
    make_path(map { ("$dir/nodes/$_/qemu-server", "$dir/nodes/$_/lxc") } qw(a b c));
    write_file("$dir/nodes/$_", "scsi0: tank:$disks{$_},size=4K\n") for keys %disks;
    return;
}

subtest 'hosts that have stayed admitted' => sub {
    my $changes = sub (%case) { join q{ }, activate(near => connection(@AFTER), admitted => [qw(a b)], %case)->{changes}->@* };
    my %here = ('a/qemu-server/1.conf' => 'vm-1-disk-0');
    place_guests(%here, 'b/qemu-server/2.conf' => 'vm-1-disk-01');
    is $changes->(), 'access revoke-b near', 'a failover revokes the former host before the move';
    is $changes->(admitted => [qw(backup ..)]), 'access near', 'a host outside Proxmox stays';
    is $changes->(sessions => answer(200, { items => [{ initiator => 'iqn.2026-01.test:b' }] })), 'access near',
        'a host with a session stays';
    my $blind = activate(near => connection(@AFTER), admitted => ['b'], sessions => problem(503, 'unavailable'));
    is_deeply $blind->{changes}, [qw(access near)], 'a host stays while the sessions are unknown';
    like $blind->{warnings}, qr/a former host may stay admitted to pve-1/, "the task's log has a warning";

    place_guests(%here, 'b/lxc/2.conf' => 'vm-1-disk-0');
    is $changes->(), 'access near', 'a host stays whose guest shares the disk';
    place_guests('c/qemu-server/1.conf' => 'vm-1-disk-0');
    is $changes->(), 'access near', "a host that reads another host's disk revokes nothing";
    is $changes->(admitted => [qw(b c)], migrated_from => 'c'), 'access revoke-b near',
        'a migration revokes the crashed target of an earlier one, and keeps its source';
};

subtest 'a cluster without the route' => sub {
    my $start = activate(near => problem(404, 'not-found'), later => connection(@BEFORE));
    is_deeply $start->{portals}, \@BEFORE, 'the host logs in';
    is $start->{warnings}, q{}, 'nothing is reported';
};

subtest 'a move that fails' => sub {
    my %answers = (
        'a refusal' => problem(409, 'in-use'),
        'an unavailable cluster' => problem(503, 'unavailable'),
        'a broken connection' => { status => 599, content => 'reset' },
        'a malformed portal' => connection('--help'),
    );
    for my $failure (sort keys %answers) {
        my $start = activate(near => $answers{$failure});
        is_deeply $start->{portals}, \@AFTER, "after $failure, the portals are read again";
        is_deeply $start->{changes}, [qw(access near)], 'the request is not repeated';
        like $start->{warnings}, qr/\Amd99: pve-1 may not use this host's gateway: /, "the task's log has a warning";
    }
    is_deeply activate(near => problem(504, 'timed-out'), is_silent => 1)->{portals}, \@AFTER,
        "they are read again after the activation's deadline too";
    is_deeply activate(near => problem(503, 'unavailable'), later => problem(503, 'unavailable'))->{portals}, \@BEFORE,
        'the earlier portals are used if the API is lost';
};

done_testing;
