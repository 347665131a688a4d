---
- name: Run cluster init
  ansible.builtin.command:
    argv: >-
      {{ md99_program + ['init', '--name=' ~ md99_cluster_name] + (['--iqn-prefix=' ~ md99_iqn_prefix] if md99_iqn_prefix else [])
         + md99_host_options + md99_options.node }}
  register: md99_init
  changed_when: md99_init.rc == 0
  failed_when: false
  # Its standard output holds tokens.
  no_log: true

- name: Report a failure of cluster init
  ansible.builtin.fail:
    msg: "{{ md99_init.stderr or md99_init.msg }}"
  when: md99_init.rc | default(0) != 0
