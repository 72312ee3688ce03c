- hosts: localhost
  gather_facts: false
  tasks:
    - community.hashi_vault.vault_write:
        path: "{{ item.path }}"
        data: "{{ item.data }}"
      loop:
        - { path: kv/plain, data: { value: flat } }
        - { path: sys/policy/app, data: { policy: 'path "secret/*" { capabilities = ["read"] }' } }
        - { path: sys/auth/machines, data: { type: approle } }
        - { path: auth/machines/role/app, data: { role_id: app, token_policies: app } }
        - { path: auth/machines/role/app/custom-secret-id, data: { secret_id: example } }
        - { path: sys/auth/userpass, data: { type: userpass } }
        - { path: auth/userpass/users/operator, data: { password: example, token_policies: app } }

    - community.hashi_vault.vault_kv2_write:
        path: app/db
        data: { password: "{{ item }}" }
        read_before_write: true
      loop: [one, one, two]
      register: written

    - community.hashi_vault.vault_kv2_get:
        path: app/db
        version: 1
        auth_method: approle
        mount_point: machines
        role_id: app
        secret_id: example
      register: first

    - community.hashi_vault.vault_login:
        auth_method: userpass
        username: operator
        password: example
      register: user

    - community.hashi_vault.vault_token_create: { policies: [app], ttl: 1h }
      register: child

    - community.hashi_vault.vault_kv2_delete: { path: app/db, versions: [1] }

    - ansible.builtin.assert:
        that:
          - written.results | map(attribute='changed') | list == [true, false, true]
          - first.secret.password == 'one'
          - lookup('community.hashi_vault.hashi_vault', 'secret/data/app/db:password', token=user.login.auth.client_token) == 'two'
          - lookup('community.hashi_vault.vault_kv2_get', 'app/db', token=child.login.auth.client_token).metadata.version == 2
          - lookup('community.hashi_vault.vault_kv1_get', 'plain').secret.value == 'flat'
          - lookup('community.hashi_vault.vault_list', 'secret/metadata').data['keys'] == ['app/']
          - lookup('community.hashi_vault.vault_read', 'secret/config').data.max_versions == 0
