# Alert rules for Prometheus. Darner's processes judge their health and that of the cluster; these rules mostly add how long a
# problem must last. e2e/python/monitoring.py tests them on real processes, and needs all times in minutes.
groups:
  - name: darner
    rules:
      - alert: DarnerProcessDown
        # A job may have other programs too. A target is Darner's if its job says so, or it has had Darner's metrics.
        expr: |
          up == 0 and on (job, instance) (
            up{job=~".*darner[^/]*"} or last_over_time(darner_build_info[30m]) or ALERTS{alertname="DarnerProcessDown"}
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} does not answer Prometheus.
          description: Start it, or see its log. If it runs, open its port for metrics to Prometheus.
      - alert: DarnerAbsent
        expr: absent(darner_build_info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Prometheus has metrics of no process of Darner.
          description: Check that Darner runs, and that Prometheus selects its PodMonitor or lists its targets.
      - alert: DarnerNodeDown
        expr: max by (node) (label_replace(darner_manager_problem{kind="node_down"}, "node", "$1", "subject", "(.*)"))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.node }} is down.
          description: Start its mirror. If it has left for good, run `darner nodes rm {{ $labels.node }}`.
      - alert: DarnerClusterDegraded
        # All problems that have no alert of their own.
        expr: max by (kind, subject) (darner_manager_problem{kind!~"node_down|process_degraded|registry_fails|registry_limits"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The manager reports {{ $labels.kind }}{{ with $labels.subject }} for {{ . }}{{ end }}.
          description: "`darner status` says what is wrong and what to do."
      - alert: DarnerPullsFail
        expr: |
          sum by (instance) (rate(darner_served_requests_total{status="5xx"}[5m]))
            / sum by (instance) (rate(darner_served_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The mirror at {{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests.
          description: >-
            Container runtimes pull from the registries instead. See the mirror's log, and `darner doctor` in its pod.
      - alert: DarnerRegistryFails
        # The nodes' own judgement needs no manager. A registry works if it works for any node: a mirror that reads
        # through its seed again does not learn of that, and only stops having errors.
        expr: |
          max by (registry) (label_replace(darner_manager_problem{kind="registry_fails"}, "registry", "$1", "subject", "(.*)"))
            or (
              max by (registry) (darner_upstream_failing) == 1
                and sum by (registry) (increase(darner_upstream_errors_total[10m])) > 0
                unless sum by (registry) (increase(darner_upstream_successes_total[3m])) > 0
            )
        # Failed reads count for ten minutes, so a single burst of them does not fire.
        for: 12m
        labels: { severity: warning }
        annotations:
          summary: All reads from {{ $labels.registry }} fail.
          description: Images that the cluster holds can be pulled; others of this registry cannot.
      - alert: DarnerRegistryLimits
        expr: |
          max by (registry) (label_replace(darner_manager_problem{kind="registry_limits"}, "registry", "$1", "subject", "(.*)"))
            or max by (registry) (darner_upstream_quiet_until_timestamp_seconds) > time()
            or sum by (registry) (increase(darner_upstream_rate_limited_total[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.registry }} limits the rate of requests."
          description: Credentials for it in the chart's `upstreams` raise the limit.
      - alert: DarnerServesHeldImages
        expr: darner_degraded{part="registry"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node at {{ $labels.instance }} serves held images for a registry that is not healthy.
          description: Tags may be old. `darner status` names the registry, the cause and since when.
      - alert: DarnerDegraded
        # An operator may have left a registry unmirrored on purpose. The other three parts have their own alerts.
        expr: darner_degraded{part!~"registries|registry|registry_reads|database"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} works without its {{ $labels.part }}."
          description: "`darner status`, and /readyz of the process, say what is missing and what to do."
      - alert: DarnerStorageFails
        # Wrong bytes of a peer and refused requests are no faults of the disk.
        expr: |
          sum by (instance) (increase(darner_store_errors_total{kind!~"mismatch|refused"}[15m])) > 0
            or sum by (instance) (increase(darner_store_quarantined_total[15m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The store of {{ $labels.instance }} has failed operations, or corrupt content.
          description: The disk is full or failing. The process's log names the files.
      - alert: DarnerImportLost
        expr: max by (image) (darner_import_at_risk{risk="lost"}) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The imported image {{ $labels.image }} is lost.
          description: Start the nodes that held it, or import it again.
      - alert: DarnerDatabaseFails
        expr: |
          max without (part) (darner_degraded{part="database"}) == 1
            or increase(darner_manager_database_errors_total[3m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The manager at {{ $labels.instance }} cannot use its database.
          description: Nodes go on pulling; none can join, and nothing can be changed.
      - alert: DarnerCertificateExpires
        expr: darner_identity_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: It should have been renewed long ago. See the log of the process, and whether it reaches the manager.
      - alert: DarnerRestarts
        expr: changes(process_start_time_seconds[30m]) > 3 and on (job, instance) last_over_time(darner_build_info[30m])
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} has restarted {{ $value }} times in half an hour.
          description: See its log with `kubectl logs --previous`.
