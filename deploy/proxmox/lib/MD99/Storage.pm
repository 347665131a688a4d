package MD99::Storage;

# The disks of one Proxmox storage, for the duration of one operation.
#
# A disk is a volume with a random name, and labels hold its storage and its Proxmox name. A rename therefore keeps the IQN, and
# a host with a leftover session can never log in to a later disk of the same name. A snapshot cannot be attached, so a
# read-only clone, its view, stands in for it.

use v5.36;

use JSON::PP;
use List::Util qw(first head);
use Sys::Hostname qw(hostname);

use MD99::Api;
use MD99::Guests;
use MD99::Initiator;
use MD99::Util qw(checked random_hex);

my $STORAGE_LABEL = 'proxmox/storage';
my $DISK_LABEL = 'proxmox/disk';
my $VIEW_LABEL = 'proxmox/view-of';
my $SNAPSHOT_LABEL = 'proxmox/snapshot';
# The bytes of a disk that ends inside its volume's last block. qemu moves a running disk only to one of exactly its size.
my $SIZE_LABEL = 'proxmox/size';
# Proxmox allows no dot in the name of a snapshot, so these cannot collide.
my $BASE_SNAPSHOT = 'proxmox.base';
my $UNDO_PREFIX = 'proxmox.undo-';

my $BLOCK_BYTES = 4096;
my $SECTOR_BYTES = 512;
# A smaller disk, such as one for EFI variables or cloud-init, gets one mirror.
my $MIN_STRIPED_BYTES = 1 << 30;
# The API takes at most 15 s to move a volume, and as long to undo a move that has failed.
my $MOVE_TIMEOUT_S = 40;
# The API waits up to 15 s for a gateway to enforce an access list.
my $REVOKE_TIMEOUT_S = 20;
# The API takes this many names and addresses of a host.
my $MAX_HOST_NAMES = 64;

my sub whole_blocks ($bytes) { return $bytes + -$bytes % $BLOCK_BYTES }

# The label no longer applies once the volume has grown.
my sub with_exact_size ($volume) {
    my ($bytes) = ($volume->{labels}{$SIZE_LABEL} // q{}) =~ /\A([0-9]{1,16})\z/;
    my $applies = $bytes && $bytes % $SECTOR_BYTES == 0 && whole_blocks($bytes) == $volume->{size_bytes};
    return { %$volume, exact_bytes => 0 + ($applies ? $bytes : $volume->{size_bytes}) };
}

my sub size_label ($origin) { return map { ($SIZE_LABEL => "$_") } $origin->{labels}{$SIZE_LABEL} // () }

my sub this_host () { return hostname() =~ s/\..*//r }

my sub url ($volume, @parts) { return join q{/}, '/volumes', map { MD99::Api::escape($_) } $volume->{name}, @parts }

my sub iqn ($volume) { return checked('target name', $volume->{iqn}, qr/\w[\w.:-]*/a) }

# The portals to log in to.
my sub portals ($connection) {
    my @gateways = grep { $_->{role} ne 'floating' } $connection->{portals}->@*;
    my $floating = first { $_->{role} eq 'floating' } $connection->{portals}->@*;
    return map {
        +{ address => checked('portal', $_->{address}, qr/[\w\[][\w.:\]-]*/a), tag => checked('tag', $_->{tag}, qr/\d+/a) }
    } @gateways == 1 && $floating ? $floating : @gateways;
}

# `config` is the storage's section of storage.cfg. The other options are those of MD99::Api.
sub new ($class, $id, $config, %options) {
    my $ca_file = $config->{'md99-ca'};
    die "md99: cannot read $ca_file; copy the md99 cluster's ca.crt there\n" if defined $ca_file && !-r $ca_file;
    my $api = MD99::Api->new(storage => $id, servers => $config->{'md99-api'}, ca_file => $ca_file, %options);
    return bless { id => $id, config => $config, api => $api }, $class;
}

sub path ($id, $disk, $snapshot = undef) {
    $disk .= '@' . checked('snapshot name', $snapshot, qr/\w[\w.-]*/a) if $snapshot;
    return MD99::Initiator::path(checked('storage name', $id, qr/\w[\w.-]*/a), $disk);
}

# Any other token would see, and could delete, the disks of another Proxmox cluster's storage with the same name.
sub check_token ($self) {
    my $token = $self->{api}->request(GET => '/whoami');
    return if $token->{role} eq 'provisioner';
    die "md99: token $token->{name} has the role $token->{role}; create one with "
        . "`cluster create-api-token NAME --role provisioner`\n";
}

# The total and the available bytes, after replication and within the token's quota.
sub space ($self) {
    my $capacity = $self->{api}->request(GET => '/capacity');
    my ($total, $available) = map { int($_ / $self->_replicas) } $capacity->@{qw(total_bytes available_bytes)};
    my $quota_left = $capacity->{quota_left_bytes} // return ($total, $available);
    $available = $quota_left if $quota_left < $available;
    return ($self->{api}->request(GET => '/whoami')->{used_bytes} + $available, $available);
}

# Every disk's volume, with the disk's name under `disk` and its size under `exact_bytes`.
sub disks ($self) {
    return map { +{ %$_, disk => $_->{labels}{$DISK_LABEL} } } $self->_volumes($DISK_LABEL);
}

sub find ($self, $disk) {
    my @volumes = $self->_volumes("$DISK_LABEL=$disk");
    return $volumes[0] if @volumes <= 1;
    die "md99: the volumes " . join(' and ', map { $_->{name} } @volumes) . " both claim to be $self->{id}:$disk; "
        . "run `cluster set-volume VOLUME --remove-label $DISK_LABEL` for the wrong one\n";
}

sub get ($self, $disk) {
    return $self->find($disk) // die "md99: there is no disk $self->{id}:$disk; `pvesm list $self->{id}` lists the disks\n";
}

sub create ($self, $disk, $size_bytes) {
    my $stripes = $size_bytes < $MIN_STRIPED_BYTES ? 1 : $self->{config}{'md99-stripes'} // 1;
    my $is_odd = $size_bytes % $SECTOR_BYTES == 0 && $size_bytes % $BLOCK_BYTES != 0;
    my %volume = ($self->_new_disk($disk), size_bytes => whole_blocks($size_bytes), stripes => 0 + $stripes);
    $volume{labels}{$SIZE_LABEL} = sprintf '%d', $size_bytes if $is_odd;
    $self->{api}->request(POST => '/volumes', \%volume);
    return;
}

# Clones a snapshot, or else a template.
sub clone ($self, $origin, $snapshot, $disk) {
    my $volume = $self->get($origin);
    my $url = url($volume, snapshots => $snapshot || $BASE_SNAPSHOT, 'clones');
    my %clone = ($self->_new_disk($disk), read_only => JSON::PP::false);
    $clone{labels} = { $clone{labels}->%*, size_label($volume) };
    $self->{api}->request(POST => $url, \%clone);
    return;
}

sub remove ($self, $disk) {
    my $volume = $self->find($disk) // return;
    $self->_delete($_) for $self->_views($volume), $volume;
    return;
}

sub resize ($self, $disk, $size_bytes) {
    my $volume = $self->get($disk);
    # A resized disk has whole blocks. Otherwise the label stays, for the snapshots of the earlier size.
    my @unlabel = size_label($volume) && whole_blocks($size_bytes) == $volume->{size_bytes} ? $SIZE_LABEL : ();
    # Proxmox ignores a resize to the size that the disk already has, and would not tell the guest.
    my $repeat = sub {
        return "the disk grows by itself when the job resize:$volume->{name} ends; then repeat the resize with the size +1M, "
            . 'so that Proxmox and the guest see the new size';
    };
    $self->{api}->request(PATCH => url($volume), { size_bytes => whole_blocks($size_bytes) }, advice => { 'timed-out' => $repeat });
    $self->{api}->request(PATCH => url($volume), { remove_labels => \@unlabel }) if @unlabel;
    MD99::Initiator::grow(iqn($volume), whole_blocks($size_bytes));
    return;
}

sub rename_disk ($self, $disk, $new_name, $is_template) {
    my $volume = $self->get($disk);
    $self->_check_free($new_name);
    $self->_detach($_) for $self->_views($volume), $volume;
    my %change = (labels => { $DISK_LABEL => $new_name });
    if ($is_template) {
        # An interrupted attempt may have left a snapshot of older contents.
        $self->{api}->request(DELETE => url($volume, snapshots => $BASE_SNAPSHOT), undef, allow => ['not-found']);
        $self->{api}->request(POST => url($volume, 'snapshots'), { name => $BASE_SNAPSHOT });
        $change{read_only} = JSON::PP::true;
    }
    $self->{api}->request(PATCH => url($volume), \%change);
    return;
}

sub snapshot ($self, $disk, $snapshot) {
    my $volume = $self->get($disk);
    # The API would take this for a repeated request, and keep the older contents.
    die "md99: $self->{id}:$disk already has a snapshot $snapshot; choose another name, or run "
        . "`cluster delete-snapshot $volume->{name}\@$snapshot`\n"
        if $self->{api}->request(GET => url($volume, snapshots => $snapshot), undef, allow => ['not-found']);
    $self->{api}->request(POST => url($volume, 'snapshots'), { name => "$snapshot" });
    return;
}

sub delete_snapshot ($self, $disk, $snapshot) {
    my $volume = $self->get($disk);
    $self->_delete($_) for $self->_views($volume, $snapshot);
    $self->{api}->request(DELETE => url($volume, snapshots => $snapshot), undef, allow => ['not-found']);
    return;
}

# Proxmox asks this for all of a guest's disks before it changes any. The guest may still be running on this host.
sub check_rollback ($self, $disk, $snapshot) {
    my $volume = $self->get($disk);
    die "md99: snapshot $snapshot of $self->{id}:$disk lost blocks in a forced recovery; choose another snapshot\n"
        if $self->{api}->request(GET => url($volume, snapshots => $snapshot))->{damaged};
    my $advice = $self->_release_advice($volume) // return;
    die "md99: $self->{id}:$disk is attached to another host; $advice\n";
}

sub roll_back ($self, $disk, $snapshot) {
    my $volume = $self->get($disk);
    $self->_detach($volume);
    my $undo = $UNDO_PREFIX . random_hex(4);
    $self->{api}->request(
        POST => url($volume, 'rollback'), { snapshot => "$snapshot", save_as => $undo },
        allow => ['already-exists'], advice => { 'in-use' => sub { $self->_release_advice($volume) } },
    );
    # md99 keeps the previous state, but Proxmox could neither show nor delete it.
    eval { $self->{api}->request(DELETE => url($volume, snapshots => $undo), undef, allow => ['not-found']); 1 }
        or warn "md99: the rollback is done; free its space with `cluster delete-snapshot $volume->{name}\@$undo`\n";
    return;
}

# Other hosts stay admitted, because a live migration activates the target while the source is running.
sub activate ($self, $disk, $snapshot, $is_migrating) {
    my $volume = $self->get($disk);
    $volume = $self->_view($volume, $snapshot) if $snapshot;
    my $connection = $self->{api}->request(GET => url($volume, 'connection'));
    # Exporting moves the volume to a running gateway. The key of an encrypted volume would stay behind.
    my $is_movable = !$volume->{encrypted} && !$volume->{pinned};
    if ($connection->{portals}->@* && $is_movable && !grep { $_->{up} // 1 } $connection->{portals}->@*) {
        $connection = $self->{api}->request(PUT => url($volume, 'export'), {});
    } elsif (!$connection->{portals}->@* && $is_movable) {
        # An undeleted volume returns without its gateways.
        my %export = ($self->{config}{'md99-ha'} // 1) ? (ha => JSON::PP::true) : ();
        $connection = $self->{api}->request(PUT => url($volume, 'export'), \%export);
    }
    my @portals = portals($connection)
        or die "md99: $self->{id}:$disk is not exported; run `cluster export-volume $volume->{name}`\n";
    my %target = (
        iqn => iqn($volume),
        portals => \@portals,
        serial => $connection->{serial},
        wwid => checked('WWID', $connection->{wwid}, qr/[0-9a-f]+/),
        size_bytes => $volume->{size_bytes},
        exact_bytes => with_exact_size($volume)->{exact_bytes},
    );
    my $admit = sub (@secrets) {
        my $entries = $self->{api}->request(GET => url($volume, 'access'))->{initiators};
        my $terms = $self->_admit($volume, $entries, @secrets);
        # No guest runs from a template or a view.
        return $terms if $volume->{read_only};
        $self->_revoke_former_hosts($volume, $entries, $is_migrating);
        my @moved = $self->_export_near($volume, $is_migrating);
        $target{portals} = \@moved if @moved;
        return $terms;
    };
    MD99::Initiator::attach(path($self->{id}, $disk, $snapshot), \%target, $admit);
    return;
}

# Detaches a disk or a view from this host, even while the cluster is down. `connect` returns the storage.
sub deactivate ($path, $connect) {
    my $iqn = MD99::Initiator::target_of($path) // return;
    my $volume = { name => $iqn =~ s/.*://r };
    my $tidy = sub {
        my $self = $connect->();
        $self->_revoke($volume);
        $self->{api}->request(DELETE => url($volume), undef, allow => [qw(not-found in-use)]) if $path =~ /@/;
    };
    MD99::Initiator::detach($iqn, sub { eval { $tidy->(); 1 } or warn "md99: detached $path, but this host stays admitted: $@" });
    return;
}

sub _replicas ($self) { return 0 + ($self->{config}{'md99-replicas'} // 3) }

sub _volumes ($self, @labels) {
    my @volumes = $self->{api}->list('/volumes', map { (label => $_) } "$STORAGE_LABEL=$self->{id}", @labels);
    return map { with_exact_size($_) } @volumes;
}

sub _check_free ($self, $disk) {
    die "md99: the disk $self->{id}:$disk already exists; choose another name\n" if $self->find($disk);
    return;
}

sub _new_volume ($self, $name, %labels) {
    my $ha = $self->{config}{'md99-ha'} // 1 ? JSON::PP::true : JSON::PP::false;
    return (name => $name, replicas => $self->_replicas, ha => $ha, labels => { $STORAGE_LABEL => "$self->{id}", %labels });
}

sub _new_disk ($self, $disk) {
    $self->_check_free($disk);
    my $class = $self->{config}{'md99-class'};
    return ($self->_new_volume('pve-' . random_hex(6), $DISK_LABEL => $disk), $class ? (class => "$class") : ());
}

sub _views ($self, $volume, $snapshot = undef) {
    return $self->_volumes("$VIEW_LABEL=$volume->{name}", $snapshot ? "$SNAPSHOT_LABEL=$snapshot" : ());
}

# The name includes the snapshot's time, so concurrent tasks share a view, and a later snapshot of this name gets its own.
sub _view ($self, $volume, $snapshot) {
    my $taken_ms = $self->{api}->request(GET => url($volume, snapshots => $snapshot))->{created_unix_ms};
    my %labels = ($VIEW_LABEL => $volume->{name}, $SNAPSHOT_LABEL => "$snapshot", size_label($volume));
    my %view = $self->_new_volume("$volume->{name}.$taken_ms", %labels);
    my $existing = first { $_->{name} eq $view{name} && $_->{ready} } $self->_views($volume, $snapshot);
    return $existing
        // $self->{api}->request(POST => url($volume, snapshots => $snapshot, 'clones'), { %view, read_only => JSON::PP::true });
}

# The CHAP user is the host's name, which lets errors name the host behind a session.
sub _admit ($self, $volume, $entries, $secret, $target_secret) {
    my ($initiator, $host) = (MD99::Initiator::name(), this_host());
    if (my $twin = first { $_->{initiator} eq $initiator && ($_->{chap_user} // $host) ne $host } @$entries) {
        die "md99: the hosts $host and $twin->{chap_user} share the initiator name $initiator; give one of them another "
            . "in /etc/iscsi/initiatorname.iscsi, and restart its iscsid\n";
    }
    my $terms = { chap => { user => $host, secret => $secret }, mutual_chap => { user => 'md99', secret => $target_secret } };
    $self->{api}->request(PUT => url($volume, access => $initiator), $terms);
    return $terms;
}

# A host that has crashed stays admitted, which keeps the owner from following the guest. Its entry is removed once it has
# neither the guest nor a session. Only the guest's host or the target of its migration does that, because any other host could
# meet a target that has yet to log in. This never dies.
sub _revoke_former_hosts ($self, $volume, $entries, $is_migrating) {
    my ($disk, $initiator) = ($volume->{labels}{$DISK_LABEL}, MD99::Initiator::name());
    my @former = grep { $_->{initiator} ne $initiator && !(MD99::Guests::has_disk($_->{chap_user} // q{}, $disk) // 1) } @$entries;
    return if !@former || !($is_migrating || MD99::Guests::has_disk(this_host(), $disk));
    my $api = $self->{api}->with_own_deadline($REVOKE_TIMEOUT_S);
    my $is_done = eval {
        my %is_logged_in = map { $_->{initiator} => 1 } $api->list('/sessions', volume => $volume->{name});
        for my $entry (grep { !$is_logged_in{ $_->{initiator} } } @former) {
            $api->request(DELETE => url($volume, access => $entry->{initiator}), undef, allow => ['not-found']);
        }
        1;
    };
    warn "md99: a former host may stay admitted to $volume->{name}: " . ($@ =~ s/\Amd99: //r) if !$is_done;
    return;
}

# Asks the cluster to use this host's gateway, and returns the volume's portals afterwards, or nothing if they are unknown.
# Locality is a preference, so this never dies.
sub _export_near ($self, $volume, $is_migrating) {
    my $ask = sub (@request) {
        my @portals = eval {
            my $connection = $self->{api}->with_own_deadline($MOVE_TIMEOUT_S)->request(@request);
            $connection ? portals($connection) : ();
        };
        warn "md99: $volume->{name} may not use this host's gateway: " . ($@ =~ s/\Amd99: //r) if $@;
        return @portals;
    };
    my %near = (
        host => [head $MAX_HOST_NAMES, this_host(), eval { MD99::Initiator::addresses() }],
        initiator => MD99::Initiator::name(),
        migrating => $is_migrating ? JSON::PP::true : JSON::PP::false,
    );
    # md99 0.6.0 lacks this route.
    my @portals = $ask->(PUT => url($volume, 'near'), \%near, allow => ['not-found']);
    # A request that failed may still have moved the volume.
    return @portals ? @portals : $ask->(GET => url($volume, 'connection'));
}

sub _revoke ($self, $volume) {
    $self->{api}->request(DELETE => url($volume, access => MD99::Initiator::name()), undef, allow => ['not-found']);
    return;
}

sub _detach ($self, $volume) {
    my $was_attached = MD99::Initiator::is_attached(iqn($volume));
    MD99::Initiator::detach(iqn($volume), sub { $self->_revoke($volume) if $was_attached });
    return;
}

# Proxmox leaves the source of a full clone attached. No guest runs from a template or a view, so their sessions can be ended.
sub _evict_readers ($self, $volume) {
    my $labels = $volume->{labels};
    return if !$volume->{read_only} || !($labels->{$VIEW_LABEL} || $labels->{$DISK_LABEL} =~ /\Abase-/);
    my $access = $self->{api}->request(GET => url($volume, 'access'), undef, allow => ['not-found']) // return;
    for my $entry ($access->{initiators}->@*) {
        $self->{api}->request(DELETE => url($volume, access => $entry->{initiator}), undef, allow => ['not-found']);
        my $host = $entry->{chap_user} // $entry->{initiator};
        warn "md99: $host was still admitted to $volume->{name}; `md99-release $volume->{name}` there removes its device\n";
    }
    return;
}

sub _delete ($self, $volume) {
    $self->_detach($volume);
    $self->_evict_readers($volume);
    $self->{api}->request(
        DELETE => url($volume) . '?with_snapshots=true', undef,
        allow => ['not-found'], advice => { 'in-use' => sub { $self->_release_advice($volume) } },
    );
    return;
}

# The next step if another host is logged in. Only that host can tell whether a guest uses the disk.
sub _release_advice ($self, $volume) {
    my @sessions = $self->{api}->list('/sessions', volume => $volume->{name});
    my $host = first { $_ ne this_host() } map { $_->{chap_user} // $_->{initiator} } @sessions;
    return $host && "run `md99-release $volume->{name}` on $host, which refuses if a guest uses the disk, and repeat this";
}

1;
