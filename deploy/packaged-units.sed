# Turns the units of deploy/systemd into those of a package, which run /usr/bin/md99 because `cluster` may be Graphviz's.
# "@" keeps /usr/bin/cluster as argv[0], by which scripts and the `cluster upgrade` of 0.5.0 recognise a daemon.
s|^\(Exec[A-Za-z]*=-\?\)/usr/bin/cluster |\1@/usr/bin/md99 /usr/bin/cluster |
# The journal would take the name of the file.
/^\[Service\]$/a SyslogIdentifier=cluster
