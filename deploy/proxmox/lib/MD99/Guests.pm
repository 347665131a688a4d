package MD99::Guests;

# Which Proxmox host has the guest of a disk. Every host sees the configuration files of all hosts. A migration moves a guest's
# file, and so does the HA manager once it has fenced the host.

use v5.36;

use MD99::Util qw(read_file);

our $NODES_DIR = '/etc/pve/nodes';

# Whether the configuration of one of the host's guests names the disk. It returns undef if that is unknown, such as for a name
# that is no host of this Proxmox cluster.
sub has_disk ($host, $disk) {
    return undef if $host !~ /\A\w[\w-]*\z/a;
    for my $dir (map { "$NODES_DIR/$host/$_" } qw(qemu-server lxc)) {
        opendir my $handle, $dir or return undef;
        for my $file (grep { /\A[0-9]+\.conf\z/ } readdir $handle) {
            my $config = read_file("$dir/$file") // return undef;
            return 1 if $config =~ /\b\Q$disk\E(?![\w.-])/a;
        }
    }
    return 0;
}

1;
