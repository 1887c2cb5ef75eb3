# Written by `tq-admin init`. Copy this directory and deploy/prometheus/tq-rules.yml to Prometheus.
global:
  scrape_interval: 15s
rule_files: [tq-rules.yml]
scrape_configs:
  - job_name: tq-broker
    scheme: https
    tls_config: {ca_file: tq-ca.pem}
    authorization: {credentials_file: tq.key}
    static_configs:
      - targets: @targets
