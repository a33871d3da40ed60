# What someone should know of, for Prometheus. Each says what to look at. The names are those of a node's and of the console's /metrics.
groups:
  - name: pontoon-nodes
    rules:
      - alert: PontoonNoPrimary
        expr: sum by (cluster) (pontoon_role{role="primary"}) < 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "No node of {{ $labels.cluster }} is primary"
          description: "Writes wait. `pontoon admin status` says which nodes answer; two of three must."
      - alert: PontoonNodeDown
        expr: up{job="pontoon"} == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The others go on. Where its disk is gone the console replaces it; else its log says why."
      - alert: PontoonStandbyDown
        expr: pontoon_standby_up == 0
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "Standby {{ $labels.standby }} does not answer the primary"
          description: "The next failure may stop writes."
      - alert: PontoonStandbyLags
        expr: pontoon_standby_lag_entries > 50000
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "Standby {{ $labels.standby }} lacks {{ $value }} entries"
          description: "Its disk or network is slower than the writes."
      - alert: PontoonMemoryNearlyFull
        expr: pontoon_memory_used_bytes / (pontoon_memory_max_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: "With noeviction writes are refused at 100 %. A larger plan, or another maxmemory-policy."
      - alert: PontoonDiskNearlyFull
        expr: pontoon_disk_free_bytes < 1073741824
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: "Writes are refused before the disk is full; reads and deletions go on."
      - alert: PontoonCertificateEnds
        expr: (pontoon_certificate_ends_seconds - time()) and pontoon_certificate_overdue == 1
        for: 1h
        labels: { severity: page }
        annotations:
          summary: "the certificate of {{ $labels.instance }} for {{ $labels.of }} ends in {{ $value | humanizeDuration }}"
          description: "Put the renewed files in place of the old ones: they are taken within seconds, and nobody is disconnected."
      - alert: PontoonSlowSync
        expr: histogram_quantile(0.99, rate(pontoon_log_sync_seconds_bucket[5m])) > 0.05
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "One in a hundred syncs of {{ $labels.instance }}'s log takes {{ $value | humanizeDuration }}"
          description: "Every write waits for a sync at a majority: the disk is slow, or shared with something."
      - alert: PontoonConnectionsRejected
        expr: rate(pontoon_connections_rejected_total[1m]) > 0
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} refuses connections: maxclients is reached"
          description: "CLIENT LIST says who is connected."
      - alert: PontoonLogLinesDropped
        expr: increase(pontoon_logging_dropped_lines_total[10m]) > 0
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} cannot write its log file"
          description: "Log lines are being lost. The node's standard error names the file and the cause."
  - name: pontoon-console
    rules:
      - alert: PontoonServiceDown
        expr: pontoon_service_health{health="down"} == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.name }} does not serve"
          description: "The events of {{ $labels.service }} say why."
      - alert: PontoonServiceDegraded
        expr: pontoon_service_health{health="degraded"} == 1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "A node of {{ $labels.name }} is missing or behind"
          description: "It serves. The events of {{ $labels.service }} say what is done about it."
      - alert: PontoonArchiveLate
        expr: time() - pontoon_service_archived_timestamp_seconds > 900
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: "The log of {{ $labels.service }} was not archived for {{ $value | humanizeDuration }}"
          description: "What is written since then would be lost with all disks."
      - alert: PontoonProofFailed
        # The second half catches a problem that happened before the first scrape.
        expr: >-
          increase(pontoon_events_total{kind="problem"}[10m]) > 0
          or (pontoon_events_total{kind="problem"} > 0
              unless last_over_time(pontoon_events_total{kind="problem"}[1h] offset 10m))
        labels: { severity: warn }
        annotations:
          summary: "The console noted a problem"
          description: "Its events say which: a backup or a proof that failed, or a node that nobody can replace."
