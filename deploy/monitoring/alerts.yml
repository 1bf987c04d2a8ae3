# Alerts for Prometheus. Each says what to do, and links to the page that says more: docs/monitoring.md has the set-up.
#
# Only the leader exports the metrics of the site. Rules on them aggregate `instance` away and look back one minute, so that an alert
# keeps its identity and its `for` across a change of leader. Faults of drained nodes are notices, which no rule selects.
groups:
  - name: trainyard
    rules:
      - alert: TrainyardSchedulerDown
        expr: 'up{job="trainyard-schedulers"} == 0'
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Scheduler {{ $labels.instance }} does not answer.'
          description: 'Start it again, or look at its log: journalctl -u trainyard-scheduler. A majority of the schedulers must run.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#nothing-answers
      - alert: TrainyardNoLeader
        expr: 'max(trainyard_raft_has_leader) == 0'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No scheduler leads: nothing can be submitted or changed.'
          description: 'Start the schedulers that are down, or mend the network between them. Jobs run on until their leases end.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#nothing-answers
      - alert: TrainyardLeaderChanges
        expr: 'max(changes(trainyard_raft_term[15m])) > 4'
        labels: {severity: warning}
        annotations:
          summary: 'The leader has changed more than four times in a quarter of an hour.'
          description: 'Look after the network and the disks of the schedulers.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardSchedulerUnheard
        expr: 'min by (member) (min_over_time(trainyard_raft_member_up[1m])) == 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The leader does not hear scheduler {{ $labels.member }}.'
          description: 'Look whether it runs: trainyard member list. Until it is back, the group survives one loss less.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardSchedulerBehind
        expr: 'max by (member) (max_over_time(trainyard_raft_member_behind_entries[1m])) > 10000'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Scheduler {{ $labels.member }} lags behind by {{ $value }} entries.'
          description: 'Look after its disk and its network, and at its log.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardDiskSlow
        expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(trainyard_log_sync_duration_seconds_bucket[5m]))) > 0.25'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One write in a hundred to the log of {{ $labels.instance }} takes more than a quarter of a second.'
          description: 'Give the scheduler a disk that others do not keep busy: every change waits for it.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardDiskFull
        expr: 'trainyard_disk_free_bytes / trainyard_disk_size_bytes < 0.1'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of scheduler {{ $labels.instance }} is nine tenths full.'
          description: 'Make room: a scheduler ends when its log cannot grow.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardStateLarge
        expr: 'trainyard_snapshot_bytes / trainyard_snapshot_limit_bytes > 0.7'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The state is near the size that another scheduler takes.'
          description: 'Keep finished jobs for a shorter time: trainyard workspace update --keep-jobs-for P30D.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardClockUnsure
        expr: 'min(min_over_time(trainyard_clock_is_sure[1m])) == 0'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The schedulers do not agree on the time, so that nothing is removed because of its age.'
          description: 'Look after the time service (chrony, ntpd) of each: trainyard member list says whose clock is off.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardBackupOld
        expr: 'time() - max(trainyard_last_backup_timestamp_seconds) > 2 * 86400'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'There has been no backup for two days.'
          description: 'Run trainyard backup save FILE every day, and keep the file on another host.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardSchedulerWarns
        expr: 'trainyard_scheduler_warnings > 0'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'Scheduler {{ $labels.instance }} has {{ $value }} warnings.'
          description: 'trainyard status shows each warning and how to fix it.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardCertificateExpires
        expr: 'trainyard_certificate_expiry_timestamp_seconds{certificate="scheduler"} - time() < 14 * 86400'
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The certificate of scheduler {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.'
          description: 'It was not renewed automatically. Issue a new one with trainyard-scheduler issue --member, and restart the scheduler.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardAuthorityExpires
        expr: 'max(trainyard_certificate_expiry_timestamp_seconds{certificate="authority"}) - time() < 180 * 86400'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate authority expires in {{ $value | humanizeDuration }}, and all certificates with it.'
          description: 'Run trainyard cert authority replace.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardCallsFail
        expr: 'sum by (grpc_service, grpc_method) (rate(grpc_server_handled_total{grpc_code=~"Internal|DataLoss|Unknown"}[5m])) > 0.05'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Calls of {{ $labels.grpc_method }} fail by a fault of the schedulers.'
          description: 'Look at their logs: a line with "(a bug)" is a defect of Trainyard.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#schedulers-warn-or-are-slow
      - alert: TrainyardOverloaded
        expr: 'sum(rate(grpc_server_handled_total{grpc_code="ResourceExhausted"}[5m])) > 1'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The schedulers refuse calls, because too many come at a time or quotas are used up.'
          description: 'Find who asks so often, or raise the limits of scheduler.toml.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#nothing-answers
      - alert: TrainyardNodeLost
        expr: 'max by (node) (max_over_time(trainyard_node_problem{state="lost"}[1m])) == 1'
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.node }} is lost. Its jobs are queued again.'
          description: 'Start the host and its agent, or forget it: trainyard node delete -n {{ $labels.node }}.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardNodeSilent
        expr: 'max by (node) (max_over_time(trainyard_node_problem{state="silent"}[1m])) == 1'
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: 'The agent of node {{ $labels.node }} does not answer. The node gets no new jobs, and is lost if that goes on.'
          description: 'Look at the host and its network. If it is certainly off, trainyard node lost -n {{ $labels.node }} starts its jobs elsewhere at once.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardNodeUnusable
        expr: 'max by (node) (max_over_time(trainyard_node_problem{state="unusable"}[1m])) == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} takes no jobs.'
          description: 'trainyard node show -n {{ $labels.node }} says what is wrong with it and how to fix it.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardGpusBroken
        expr: 'max by (node) (max_over_time(trainyard_node_conditions{condition="GpuNotOffered", severity="warning"}[1m])) > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} GPUs of node {{ $labels.node }} do not work.'
          description: 'trainyard node show -n {{ $labels.node }} names them. Most need a reset or a boot of the host.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardNodeCertificateExpires
        expr: 'max by (node) (max_over_time(trainyard_node_conditions{condition="CertificateEnds", severity="warning"}[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of node {{ $labels.node }} expires within two weeks.'
          description: 'It was not renewed automatically. trainyard node show -n {{ $labels.node }} has the date and the command that issues a new one.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardNodeCondition
        expr: 'max by (node, condition) (max_over_time(trainyard_node_conditions{condition!~"GpuNotOffered|CertificateEnds", severity!="notice"}[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} has the condition {{ $labels.condition }}.'
          description: 'trainyard node show -n {{ $labels.node }} has the message and how to fix it.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-node-takes-no-work
      - alert: TrainyardAttemptsFail
        expr: >-
          sum(increase(trainyard_attempts_ended_total{outcome=~"failed|node_lost"}[15m])) >= 10
          and sum(increase(trainyard_attempts_ended_total{outcome=~"failed|node_lost"}[15m]))
          > 0.5 * sum(increase(trainyard_attempts_ended_total[15m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} attempts failed within 15 minutes, more than half of all that ended.'
          description: 'Check trainyard status for a bad node or storage, and trainyard job explain of a failed job for the cause.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-job-fails
      - alert: TrainyardJobsTooLarge
        expr: 'max by (workspace, cluster) (max_over_time(trainyard_queued_jobs{reason="too_large"}[1m])) > 0'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} jobs ask for more than cluster {{ $labels.cluster }} will ever have.'
          description: 'Raise the size of the cluster, or tell their users: trainyard job explain says what is too much.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-job-does-not-start
      - alert: TrainyardJobsWaitLong
        expr: 'time() - min by (workspace, cluster) (min_over_time(trainyard_queue_oldest_timestamp_seconds[1m])) > 2 * 86400'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'A job has waited for cluster {{ $labels.cluster }} for two days.'
          description: 'trainyard job explain says what it waits for. Add nodes, or look at the order of the queue.'
          runbook_url: https://github.com/trainyard/trainyard/blob/main/docs/troubleshooting.md#a-job-does-not-start
