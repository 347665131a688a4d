---
md99_uses_apt: "{{ ansible_facts['pkg_mgr'] == 'apt' }}"
md99_default_dependencies:
  apt: [lvm2, thin-provisioning-tools, open-iscsi, nftables]
  dnf: [lvm2, device-mapper-persistent-data, iscsi-initiator-utils, nftables]

md99_kinds: >-
  {{ (['node'] if inventory_hostname in md99_servers else [])
     + (['gateway'] if inventory_hostname in md99_clients else []) }}

# md99_files lists /etc/md99 by host. `init` and `join` keep KIND.pending there until they have finished.
md99_own_files: "{{ md99_files[inventory_hostname] }}"
md99_unfinished: >-
  {{ md99_kinds | reject('in', md99_own_files | select('search', '[.]toml$') | map('splitext') | map('first') | list) | list
     + md99_own_files | select('search', '[.]pending$') | map('splitext') | map('first') | select('in', md99_kinds) | list }}
md99_witnesses: >-
  {{ md99_own_files | select('search', '-witness-[12][.]toml$') | map('splitext') | map('first')
     | map('regex_replace', '^', 'witness@') | list }}
md99_founds: >-
  {{ inventory_hostname == md99_servers[0] and md99_files | items | rejectattr(0, 'eq', inventory_hostname)
     | selectattr(1, 'contains', 'cluster.toml') | list | length == 0 }}
# A host with an admin identity.
md99_issuer: >-
  {{ md99_files | items | selectattr(1, 'contains', 'admin') | rejectattr(1, 'contains', 'gateway.pending')
     | map('first') | first | default(md99_servers[0]) }}

# Up to 0.5.0 the program is only named cluster. On a host with RPMs, that name may be Graphviz's.
md99_program: [sh, -c, 'exec "$(command -v md99 || echo cluster)" "$@"', md99]

# The options of `cluster init` and `cluster join`. Empty values are left out.
md99_host_options: >-
  {{ {'--node-name': md99_node_name, '--address': md99_address, '--failure-domain': md99_failure_domain}
     | items | selectattr(1) | map('join', '=') | list }}
md99_options:
  node: "{{ ['--pool'] | product(md99_pools) | map('join', '=') | list + (['--yes'] if md99_overwrite_disks | bool else []) }}"
  gateway: >-
    {{ ['--gateway'] + ([] if md99_vote | bool else ['--no-vote']) + (['--portal=' ~ md99_portal] if md99_portal else []) }}
md99_token_options:
  node: []
  gateway: "{{ ['--role=client'] + (['--admin'] if md99_admin | bool else []) }}"
