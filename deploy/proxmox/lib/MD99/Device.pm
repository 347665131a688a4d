package MD99::Device;

# The kernel's iSCSI sessions and block devices, as sysfs and procfs show them. A device is a kernel name, such as `sdb` or
# `dm-3`. Nothing here opens a device, because that can block while its gateway is away.

use v5.36;

use List::Util qw(any first);

use MD99::Util qw(checked children read_file write_file);

our $ROOT = q{};

sub attribute ($device, $name) { return read_file("$ROOT/sys/block/$device/$name") // q{} }

sub set_attribute ($device, $name, $value) { return write_file("$ROOT/sys/block/$device/$name", $value) }

sub exists_at ($path) { return -b $path }

sub size_bytes ($device) { return 512 * (attribute($device, 'size') || 0) }

# This host's sessions, including those that have lost their connection. `disk` is undefined until the kernel has scanned it.
sub sessions () {
    my @sessions;
    for my $id (map { /\Asession([0-9]+)\z/ } children("$ROOT/sys/class/iscsi_session")) {
        my $dir = "$ROOT/sys/class/iscsi_session/session$id";
        my ($iqn) = (read_file("$dir/targetname") // q{}) =~ /\A([\w.:-]+)\z/a or next;
        my @targets = map { "$dir/device/$_" } grep { /\Atarget/ } children("$dir/device");
        my @disks;
        for my $target (@targets) {
            push @disks, map { children("$target/$_/block") } children($target);
        }
        my $is_up = (read_file("$dir/state") // q{}) eq 'LOGGED_IN';
        push @sessions, { id => $id, iqn => $iqn, tag => read_file("$dir/tpgt"), is_up => $is_up, disk => $disks[0] };
    }
    return @sessions;
}

# Makes a session's I/O wait for its gateway. A session that was opened by hand lacks the node record's timeout.
sub queue_during_outages ($session) {
    my $path = "$ROOT/sys/class/iscsi_session/session$session->{id}/recovery_tmo";
    write_file($path, 'off') if (read_file($path) // q{}) ne 'off';
    return;
}

# The multipath map that holds the disk as a path, if any.
sub map_of ($disk) {
    return first { attribute($_, 'dm/uuid') =~ /\Ampath-/ } children("$ROOT/sys/block/$disk/holders");
}

# The linear map that cuts the device to its disk's exact size, if any.
sub cut_of ($device) {
    return first { attribute($_, 'dm/uuid') =~ /\Amd99-cut-/ } children("$ROOT/sys/block/$device/holders");
}

sub map_name ($map) { return checked('name of a multipath map', attribute($map, 'dm/name'), qr/\w[\w.:+-]*/a) }

# One sentence for each use of the device or of a partition. multipathd, a path's map and an idle cut do not count.
sub uses ($device) {
    my $map = map_of($device) // q{};
    my $cut = cut_of($device) // q{};
    my $dir = "$ROOT/sys/block/$device";
    my $is_partition = sub ($holder) { attribute($holder, 'dm/uuid') =~ /\Apart[0-9]+-mpath-/ };
    my %dirs = (
        $device => $dir,
        ($cut ? ($cut => "$ROOT/sys/block/$cut") : ()),
        (map { $_ => "$dir/$_" } grep { -e "$dir/$_/partition" } children($dir)),
        (map { $_ => "$ROOT/sys/block/$_" } grep { $is_partition->($_) } children("$dir/holders")),
    );
    my %is_mounted = map { (split q{ })[2] => 1 } split /\n/, read_file("$ROOT/proc/self/mountinfo") // q{};
    my @uses;
    for my $name (sort keys %dirs) {
        # /sys/fs also shows a mount in a container, and a lazy unmount that has not finished.
        my $has_file_system = any { -e "$ROOT/sys/fs/$_/$name" } qw(ext4 xfs);
        push @uses, "/dev/$name is mounted" if $has_file_system || $is_mounted{ read_file("$dirs{$name}/dev") // q{} };
        push @uses, map { "/dev/$name is held by " . (attribute($_, 'dm/name') || $_) }
            grep { $_ ne $map && $_ ne $cut && !$is_partition->($_) } children("$dirs{$name}/holders");
    }
    for my $pid (grep { /\A[0-9]+\z/ } children("$ROOT/proc")) {
        my @open = map { (readlink("$ROOT/proc/$pid/fd/$_") // q{}) =~ m{\A/dev/(.+)} } children("$ROOT/proc/$pid/fd");
        my $name = first { $dirs{$_} } @open;
        push @uses, "/dev/$name is open in process $pid" if $name && (read_file("$ROOT/proc/$pid/comm") // q{}) ne 'multipathd';
    }
    return @uses;
}

1;
