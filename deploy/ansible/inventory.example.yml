---
md99_servers:
  hosts:
    server1:
    server2:
    server3:
  vars:
    md99_pools: [/dev/sdb, /dev/sdc, /dev/sdd, /dev/sde, /dev/sdf]
    md99_overwrite_disks: true
md99_clients:
  hosts:
    client:
