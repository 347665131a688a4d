---
- name: Form an md99 cluster
  hosts: md99_servers:md99_clients
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - md99
