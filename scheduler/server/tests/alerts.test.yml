# Unit tests of deploy/monitoring/alerts.yml, for `promtool test rules`.
rule_files:
  - ../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: an alert keeps its labels and its timer when the leader changes, even with two scrapes missing
    interval: 15s
    input_series:
      - series: 'trainyard_node_problem{instance="s1", node="a", state="unusable"}'
        values: 1x12 stale
      - series: 'trainyard_node_problem{instance="s2", node="a", state="unusable"}'
        values: _x15 1x12
    promql_expr_test:
      - expr: ALERTS
        eval_time: 5m15s
        exp_samples:
          - {labels: 'ALERTS{alertname="TrainyardNodeUnusable", alertstate="firing", node="a", severity="warning"}', value: 1}
  - name: a failed reboot alerts at once
    interval: 15s
    input_series:
      - series: 'trainyard_node_problem{instance="s1", node="a", state="reboot_failed"}'
        values: 1x4
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30s
        exp_samples:
          - {labels: 'ALERTS{alertname="TrainyardRebootFailed", alertstate="firing", node="a", severity="warning"}', value: 1}
  - name: each condition has one alert with its node, and those of a drained node have none
    interval: 15s
    input_series:
      - series: 'trainyard_node_conditions{instance="s1", node="a", condition="GpuNotOffered", severity="warning"}'
        values: 2x50
      - series: 'trainyard_node_conditions{instance="s1", node="b", condition="CertificateEnds", severity="warning"}'
        values: 1x50
      - series: 'trainyard_node_conditions{instance="s1", node="c", condition="VolumeFull", severity="warning"}'
        values: 1x50
      - series: 'trainyard_node_conditions{instance="s1", node="drained", condition="VolumeFull", severity="notice"}'
        values: 1x50
      - series: 'trainyard_node_conditions{instance="s1", node="drained", condition="GpuNotOffered", severity="notice"}'
        values: 1x50
    promql_expr_test:
      - expr: count by (alertname, alertstate, node) (ALERTS)
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TrainyardGpusBroken", alertstate="firing", node="a"}', value: 1}
          - {labels: '{alertname="TrainyardNodeCertificateExpires", alertstate="firing", node="b"}', value: 1}
          - {labels: '{alertname="TrainyardNodeCondition", alertstate="firing", node="c"}', value: 1}
  - name: many failures alert once they are the majority
    interval: 1m
    input_series:
      - series: 'trainyard_attempts_ended_total{instance="s1", outcome="failed"}'
        values: 0+2x45
      - series: 'trainyard_attempts_ended_total{instance="s1", outcome="succeeded"}'
        values: 0+10x20 200x24
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS
        eval_time: 42m
        exp_samples:
          - {labels: 'ALERTS{alertname="TrainyardAttemptsFail", alertstate="firing", severity="warning"}', value: 1}
  - name: certificates alert only near their expiry
    interval: 1m
    input_series:
      - series: 'trainyard_certificate_expiry_timestamp_seconds{instance="s1", certificate="scheduler"}'
        values: 1000000x15
      - series: 'trainyard_certificate_expiry_timestamp_seconds{instance="s2", certificate="scheduler"}'
        values: 2000000x15
      - series: 'trainyard_certificate_expiry_timestamp_seconds{instance="s2", certificate="authority"}'
        values: 9000000x15
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TrainyardCertificateExpires", instance="s1"}', value: 1}
          - {labels: '{alertname="TrainyardAuthorityExpires"}', value: 1}
