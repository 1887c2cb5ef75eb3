# A scrape configuration to start from: replace the targets.
global:
  scrape_interval: 15s

rule_files:
  - tq-rules.yml

scrape_configs:
  - job_name: tq-broker
    # With `api.enable_tls` and `auth.enabled` at the broker, also:
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/tq-ca.pem}  # and cert_file, key_file with `api.tls_client_ca_path`
    # authorization: {credentials_file: /etc/prometheus/tq-key}  # with `namespace: "*"`, or it sees only one
    static_configs:
      - targets: ["host1:8080", "host2:8080", "host3:8080"]  # every node
  - job_name: tq-worker
    static_configs:
      - targets: ["worker:7390"]
