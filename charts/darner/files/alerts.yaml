# Alert rules for Prometheus, tested by charts/tests/prometheus/alerts.yaml.
groups:
  - name: darner
    rules:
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
        expr: |
          sum by (registry) (rate(darner_upstream_errors_total{kind=~"unavailable|invalid",registry!="files"}[10m]))
            / sum by (registry) (rate(darner_upstream_requests_total[10m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.registry }} does not answer most requests."
          description: Images that the cluster holds can be pulled; others of this registry cannot.
      - alert: DarnerRegistryLimits
        expr: sum by (registry) (increase(darner_upstream_rate_limited_total[15m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.registry }} limits the rate of requests."
          description: Credentials for it in the chart's `upstreams` raise the limit.
      - alert: DarnerDegraded
        # An operator may have left a registry unmirrored on purpose.
        expr: darner_degraded{part!="registries"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} works without its {{ $labels.part }}."
          description: "`darner status`, and /readyz of the process, say what is missing and what to do."
      - alert: DarnerStorageFails
        expr: |
          sum by (instance) (increase(darner_store_errors_total[15m])) > 0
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
        expr: increase(darner_manager_database_errors_total[10m]) > 0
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
        expr: changes(process_start_time_seconds[30m]) * on (instance) group_left () darner_build_info > 3
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} has restarted {{ $value }} times in half an hour.
          description: See its log with `kubectl logs --previous`.
