---
- name: Check the inventory
  ansible.builtin.assert:
    that:
      - md99_servers | length > 0
      - md99_pools is not string
      - md99_pools | length > 0 or 'node' not in md99_kinds
    fail_msg: The group md99_servers needs a host, and each of its hosts needs a list md99_pools.
    quiet: true

- name: Install md99
  ansible.builtin.import_tasks: install.yml

# This covers the whole inventory, so that neither --limit nor a reinstalled first server can create a second cluster.
- name: List the configuration of every host # noqa: run-once[task]
  ansible.builtin.find:
    paths: /etc/md99
    file_type: any
  delegate_to: "{{ item }}"
  loop: "{{ (md99_servers + md99_clients) | unique }}"
  run_once: true
  register: md99_listing

- name: Index the listing by host
  ansible.builtin.set_fact:
    md99_files: "{{ md99_files | default({}) | combine({item.item: item.files | map(attribute='path') | map('basename') | list}) }}"
  loop: "{{ md99_listing.results }}"
  loop_control:
    label: "{{ item.item }}"

- name: Create the cluster
  when: md99_founds | bool and 'node' in md99_unfinished
  ansible.builtin.import_tasks: init.yml

# Servers join first, because their number decides how many witnesses a client runs.
- name: Join the servers
  when: not md99_founds | bool and 'node' in md99_unfinished
  ansible.builtin.import_tasks: join.yml
  vars:
    md99_kind: node

- name: Join the clients
  when: "'gateway' in md99_unfinished"
  ansible.builtin.import_tasks: join.yml
  vars:
    md99_kind: gateway

- name: Keep the daemons enabled and running
  ansible.builtin.systemd:
    name: md99-{{ item }}
    enabled: true
    state: started
  loop: "{{ md99_kinds + md99_witnesses }}"
