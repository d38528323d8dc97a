# An example Prometheus configuration. Use one job per cluster, with a name that contains "kvd".
global:
  scrape_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvd
    # Keeps kvd's namespace label if service discovery adds a Kubernetes namespace.
    honor_labels: true
    # If the nodes use TLS:
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/kvd-ca.pem}
    # If they also check tokens, the label "namespace" has a URL only if this token has a grant on it:
    # authorization: {credentials_file: /etc/prometheus/kvd.token}
    static_configs:
      - targets: [node1:7403, node2:7403, node3:7403]
