package PVE::Storage::Plugin;

# Stands in for the two methods that the plugin needs of Proxmox's base class.

use v5.36;

use List::Util qw(first);

our @SHARED_STORAGE;

sub find_free_diskname ($class, $storeid, $scfg, $vmid) {
    my %is_taken = map { $_->{volid} =~ /-disk-(\d+)\z/ ? ($1 => 1) : () } $class->list_images($storeid, $scfg, $vmid)->@*;
    return "vm-$vmid-disk-" . first { !$is_taken{$_} } 0 .. 99;
}

sub cluster_lock_storage ($class, $storeid, $shared, $timeout_s, $function) { return $function->() }

1;
