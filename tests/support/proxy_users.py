"""The settings of a broker that takes its users from an authenticating proxy."""

from tests.integration.broker.auth.keyring import hash_of

RULES = """
        - {group: platform, permissions: [admin]}
        - {group: shop, permissions: [read_tasks, cancel_tasks], namespace: shop}
        - {group: équipe, permissions: [read_kv]}
        - {user: "[a]?", permissions: [write_kv]}
        - {user: "*@example.com", permissions: [read_tasks]}"""
PROXY_HASH, OTHER_HASH = hash_of("proxy-key"), hash_of("other-key")


def auth(rules=RULES, permissions="admin", more='namespace: "*"'):
    return f"""auth:
  enabled: true
  api_keys:
    - name: other
      key_hash: "{OTHER_HASH}"
      permissions: [read_tasks]
    - name: sso
      key_hash: "{PROXY_HASH}"
      permissions: [{permissions}]
      {more}
      users: {rules}
"""
