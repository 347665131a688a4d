---
- name: Install the tools that md99 uses
  ansible.builtin.apt:
    name: "{{ md99_dependencies }}"
    cache_valid_time: 86400
    lock_timeout: 300
  when: md99_dependencies | length > 0

- name: Install the package
  when: md99_package | length > 0
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ md99_package }}"
        dest: /var/cache/md99.deb
        mode: "0644"

    - name: Unpack the package
      ansible.builtin.apt:
        deb: /var/cache/md99.deb
        lock_timeout: 300
      when: not ansible_check_mode
