# Prometheus alerting rules for the metrics of nodes and of the console.
# cluster/alerts.yml and the chart pontoon-redis link to this file. The rules for nodes and groups
# expect the label job="pontoon", and a label `cluster` that the nodes of one service or group
# share, or those of one shard if it has shards.
groups:
  - name: pontoon-nodes
    rules:
      - alert: PontoonNoPrimary
        expr: sum by (cluster) (pontoon_role{role="primary"}) < 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no primary"
          description: "Writes are blocked until a majority is reachable. Check `pontoon admin status`."
      - alert: PontoonNodeDown
        expr: up{job="pontoon"} == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Check the node's log. If its disk is lost, the console or the operator replaces it."
      - alert: PontoonStandbyDown
        expr: pontoon_standby_up == 0
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "Standby {{ $labels.standby }} is unreachable from the primary"
          description: "The next failure may stop writes."
      - alert: PontoonStandbyLags
        expr: pontoon_standby_lag_entries > 50000
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "Standby {{ $labels.standby }} lags by {{ $value }} entries"
          description: "The standby's disk or network cannot keep up with the writes."
      - alert: PontoonMemoryNearlyFull
        expr: (pontoon_memory_charged_bytes or pontoon_memory_used_bytes) / (pontoon_memory_max_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: "With noeviction, writes are refused at 100%. Choose a larger plan or another maxmemory-policy."
      - alert: PontoonManyDiskReads
        expr: rate(pontoon_disk_reads_total[10m]) / (rate(pontoon_value_lookups_total[10m]) > 10) > 0.5
        for: 30m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} reads {{ $value | humanizePercentage }} of its values from disk"
          description: "The values in use do not fit in the memory of this tiered service. Choose a larger plan."
      - alert: PontoonSlowDiskReads
        expr: histogram_quantile(0.99, rate(pontoon_disk_read_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to read a value from disk"
          description: "The disk of this tiered service is overloaded or too slow. Use a local SSD or a larger plan."
      - alert: PontoonDiskNearlyFull
        expr: pontoon_disk_free_bytes < 1073741824
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: "A primary hands over before its disk is full. Without a majority that has room, writes are refused; reads and deletions keep working."
      - alert: PontoonCertificateEnds
        expr: (pontoon_certificate_ends_seconds - time()) and pontoon_certificate_overdue == 1
        for: 1h
        labels: { severity: page }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for {{ $labels.of }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate files. They are reloaded within seconds, and no client is disconnected."
      - alert: PontoonClockSkew
        # While cluster time itself is wrong, PontoonClusterTimeWrong fires instead.
        expr: abs(pontoon_clock_skew_seconds) > 1 unless abs(pontoon_cluster_time_error_seconds) > 1
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from cluster time by {{ $value | humanizeDuration }}"
          description: "TTLs are not affected. Synchronize the host's clock."
      - alert: PontoonClusterTimeWrong
        # An automatic correction takes up to five minutes.
        expr: max by (cluster) (abs(pontoon_cluster_time_error_seconds)) > 1
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "The time of cluster {{ $labels.cluster }} differs from its hosts' clocks by {{ $value | humanizeDuration }}"
          description: "Absolute expiry times and backup times are off, and no automatic correction has happened. Synchronize the hosts' clocks, or if they are right, run `pontoon admin correct-clock`."
      - alert: PontoonSlowSync
        expr: histogram_quantile(0.99, rate(pontoon_log_sync_seconds_bucket[5m])) > 0.05
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "The p99 log sync time of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Every synchronous write waits for a sync on a majority of nodes. The disk is slow or shared."
      - alert: PontoonConnectionsRejected
        expr: rate(pontoon_connections_rejected_total[1m]) > 0
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} refuses connections: maxclients is reached"
          description: "CLIENT LIST shows the connected clients."
      - alert: PontoonLogLinesDropped
        expr: increase(pontoon_logging_dropped_lines_total[10m]) > 0
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} cannot write its log file"
          description: "Log lines are being lost. The node's standard error names the file and the cause."
  # The backups of `pontoon server`. Every member reports them, so each alert fires once per group.
  - name: pontoon-groups
    rules:
      - alert: PontoonBackupFailing
        expr: max by (cluster) (pontoon_backup_failing) == 1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "The backups of {{ $labels.cluster }} fail"
          description: "The status page, and backup_last_error in INFO, show the cause."
      - alert: PontoonBackupLate
        expr: time() - max by (cluster) (pontoon_backup_archived_timestamp_seconds) > 900
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "The log of {{ $labels.cluster }} was not archived for {{ $value | humanizeDuration }}"
          description: "If all volumes are lost, so are the writes since then."
      - alert: PontoonBackupNotVerified
        expr: time() - max by (cluster) (pontoon_backup_verified_timestamp_seconds) > 30 * 3600
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "No full backup of {{ $labels.cluster }} was verified for {{ $value | humanizeDuration }}"
          description: "Check the primary's log, and its host's spare CPU time and memory."
      - alert: PontoonBackupMissing
        # The timestamps have no series until the first backup, so the rules above cannot fire.
        expr: max by (cluster) (pontoon_backup_failing) unless on (cluster) pontoon_backup_verified_timestamp_seconds
        for: 2h
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.cluster }} has no verified backup yet"
          description: "The first backup has not finished, or was not verified. Check the primary's log."
  - name: pontoon-console
    rules:
      - alert: PontoonServiceDown
        expr: pontoon_service_health{health="down"} == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.name }} is unavailable"
          description: "See the events of {{ $labels.service }}."
      - alert: PontoonServiceDegraded
        expr: pontoon_service_health{health="degraded"} == 1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "A node of {{ $labels.name }} is missing or behind"
          description: "The service is available. The events of {{ $labels.service }} show the repair."
      - alert: PontoonArchiveLate
        expr: time() - pontoon_service_archived_timestamp_seconds > 900
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "The log of {{ $labels.service }} was not archived for {{ $value | humanizeDuration }}"
          description: "If all disks fail, the writes since then are lost."
      - alert: PontoonFullBackupLate
        expr: time() - pontoon_service_verified_timestamp_seconds > 30 * 3600
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "No full backup of {{ $labels.service }} was verified for {{ $value | humanizeDuration }}"
          description: "Backups run at a low priority. Check the events, and the host's spare CPU time."
      - alert: PontoonProofFailed
        # The second half catches a problem that happened before the first scrape.
        expr: >-
          increase(pontoon_events_total{kind="problem"}[10m]) > 0
          or (pontoon_events_total{kind="problem"} > 0
              unless last_over_time(pontoon_events_total{kind="problem"}[1h] offset 10m))
        labels: { severity: warn }
        annotations:
          summary: "The console reported a problem"
          description: "A backup or verification failed, or a node cannot be replaced. See the events."
