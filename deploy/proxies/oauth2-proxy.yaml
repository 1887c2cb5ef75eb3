# Single sign-on for the tq dashboard, with oauth2-proxy 7.15:
#   oauth2-proxy --config oauth2-proxy.cfg --alpha-config oauth2-proxy.yaml
server:
  bindAddress: 127.0.0.1:4180  # behind whatever terminates TLS for tq.example.com

providers:
  - id: sso
    provider: oidc
    clientID: tq
    clientSecret: "${OIDC_CLIENT_SECRET}"
    scope: openid email groups
    code_challenge_method: S256
    oidcConfig:
      issuerURL: https://login.example.com
      insecureSkipNonce: false

upstreamConfig:
  proxyRawPath: true  # queue names may contain slashes
  upstreams:
    - id: tq
      path: /
      uri: http://host1:8080
      timeout: 2m  # longer than a long poll

# Each of these replaces what the browser sent.
injectRequestHeaders:
  - name: Authorization
    values:
      - secretSource: {fromEnv: TQ_PROXY_AUTHORIZATION}  # "Bearer KEY"
  - name: X-Tq-User
    values:
      - claimSource: {claim: email}
  - name: X-Tq-Groups
    values:
      - claimSource: {claim: groups}
  - name: Cookie  # removed: the broker needs none, and limits the size of headers
