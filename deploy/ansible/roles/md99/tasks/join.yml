---
- name: Join with a token of this host's own
  when: not ansible_check_mode
  block:
    - name: Create the token
      ansible.builtin.command:
        argv: "{{ md99_program + ['create-token'] + md99_token_options[md99_kind] }}"
      delegate_to: "{{ md99_issuer }}"
      register: md99_token
      changed_when: md99_token.rc == 0
      failed_when: false
      no_log: true

    - name: Report a failure to create the token
      ansible.builtin.fail:
        msg: "{{ md99_issuer }}: {{ md99_token.stderr or md99_token.msg }}"
      when: md99_token.rc != 0

    - name: Store the token
      ansible.builtin.copy:
        content: "{{ md99_token.stdout | regex_search('md99-[A-Za-z0-9_-]{60,}') }}"
        dest: /run/md99-token
        mode: "0600"
      no_log: true

    - name: Run cluster join
      ansible.builtin.command:
        argv: "{{ md99_program + ['join', '--token-file=/run/md99-token'] + md99_host_options + md99_options[md99_kind] }}"
      changed_when: true

  always:
    - name: Remove the token
      ansible.builtin.file:
        path: /run/md99-token
        state: absent
