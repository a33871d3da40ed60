# Prometheus alerting rules for the operator's metrics. They expect the label
# job="pontoon-operator", and that the scrape keeps the `namespace` label of each cache.
groups:
  - name: pontoon-operator
    rules:
      - alert: PontoonOperatorDown
        expr: absent(pontoon_operator_leader{job="pontoon-operator"} == 1)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "No replica of the Pontoon operator is the leader"
          description: "Caches serve and fail over, but are neither repaired nor backed up."
      - alert: PontoonOperatorErrors
        expr: sum by (namespace) (rate(pontoon_operator_reconcile_errors_total[5m])) > 0
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: "The operator in {{ $labels.namespace }} keeps failing to reconcile"
          description: "See its log, and `kubectl get caches --all-namespaces -o wide`."
      - alert: PontoonCacheNotReady
        expr: max by (namespace, cache) (pontoon_cache_ready) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "The cache {{ $labels.namespace }}/{{ $labels.cache }} is unavailable"
          description: "Its status names the cause. See `kubectl describe cache`."
      - alert: PontoonCacheDegraded
        expr: max by (namespace, cache) (pontoon_cache_degraded) == 1
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "The cache {{ $labels.namespace }}/{{ $labels.cache }} is degraded"
          description: "The message of its Degraded condition names the cause."
      - alert: PontoonCacheNotArchiving
        expr: max by (namespace, cache) (pontoon_cache_archiving) == 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "The log of {{ $labels.namespace }}/{{ $labels.cache }} is not being archived"
          description: "If all volumes fail, recent writes are lost. See its Archiving condition."
      - alert: PontoonCacheNotReplicating
        expr: max by (namespace, cache) (pontoon_cache_replicating) == 0
        for: 10m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.cache }} has no link to its other region"
          description: "The message of its Replicating condition names the cause and the fix."
      - alert: PontoonCacheRegionLags
        expr: max by (namespace, cache) (pontoon_cache_region_lag_seconds) > 60
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The standby region of {{ $labels.namespace }}/{{ $labels.cache }} is {{ $value | humanizeDuration }} behind"
          description: "If the source is lost, so are the writes of that time. See status.region."
