# Prometheus configuration for a Trainyard site. Enter your own hosts, and put these two files at the paths given below:
#   ca.pem   from any directory that `trainyard-scheduler init` created
#   token    contains the value of `metrics_token` in scheduler.toml and agent.toml
global:
  scrape_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # List every scheduler. Each exports its own metrics, and the leader also exports the site-wide metrics.
  - job_name: trainyard-schedulers
    scheme: https
    tls_config: {ca_file: /etc/prometheus/trainyard/ca.pem, server_name: member.trainyard}
    authorization: {credentials_file: /etc/prometheus/trainyard/token}
    static_configs:
      - targets: ['s1:7480', 's2:7480', 's3:7480']

  # Agents, if you want the utilisation and temperature of individual GPUs.
  - job_name: trainyard-agents
    scheme: https
    tls_config: {ca_file: /etc/prometheus/trainyard/ca.pem, server_name: node.trainyard}
    authorization: {credentials_file: /etc/prometheus/trainyard/token}
    static_configs:
      - targets: ['gpu01:7423', 'gpu02:7423']
