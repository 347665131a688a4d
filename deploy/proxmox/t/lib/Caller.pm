package Caller;

# Calls the plugin for one storage. Proxmox passes the storage's id and options in a different order for each method.

use v5.36;

use PVE::Storage::Custom::MD99Plugin;

my $PLUGIN = 'PVE::Storage::Custom::MD99Plugin';
my %ID_COMES_FIRST = map { $_ => 1 } qw(
    on_add_hook on_update_hook_full on_delete_hook status list_images alloc_image free_image create_base activate_volume
    deactivate_volume map_volume
);

sub new ($class, $id, %config) { return bless { id => $id, config => { type => 'md99', %config } }, $class }

sub call ($self, $method, @arguments) {
    my ($id, $config) = $self->@{qw(id config)};
    return scalar $PLUGIN->path($config, $arguments[0], $id, $arguments[1]) if $method eq 'path';
    return $PLUGIN->$method($ID_COMES_FIRST{$method} ? ($id, $config) : ($config, $id), @arguments);
}

1;
