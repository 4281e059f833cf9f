# For `promtool test rules`: all alerts fire, then none does.
rule_files: [../../darner/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: everything fails
    interval: 1m
    input_series:
      - { series: 'darner_served_requests_total{instance="a",status="5xx"}', values: "0+10x60" }
      - { series: 'darner_served_requests_total{instance="a",status="2xx"}', values: "0+90x60" }
      - { series: 'darner_upstream_errors_total{registry="r",kind="unavailable"}', values: "0+6x60" }
      - { series: 'darner_upstream_requests_total{registry="r",status="5xx"}', values: "0+8x60" }
      - { series: 'darner_upstream_rate_limited_total{registry="r"}', values: "0+1x60" }
      - { series: 'darner_degraded{instance="a",part="runtime"}', values: "1x60" }
      - { series: 'darner_import_at_risk{instance="a",image="r/app:1",risk="lost"}', values: "1x60" }
      - { series: 'darner_store_errors_total{instance="a",kind="space"}', values: "0+1x60" }
      - { series: 'darner_manager_database_errors_total{instance="m"}', values: "0+1x60" }
      - { series: 'darner_identity_certificate_expiry_timestamp_seconds{instance="a"}', values: "90000x60" }
      - { series: 'process_start_time_seconds{instance="a"}', values: "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31" }
      - { series: 'darner_build_info{instance="a"}', values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="DarnerCertificateExpires"}', value: 1 }
          - { labels: '{alertname="DarnerDatabaseFails"}', value: 1 }
          - { labels: '{alertname="DarnerDegraded"}', value: 1 }
          - { labels: '{alertname="DarnerImportLost"}', value: 1 }
          - { labels: '{alertname="DarnerPullsFail"}', value: 1 }
          - { labels: '{alertname="DarnerRegistryFails"}', value: 1 }
          - { labels: '{alertname="DarnerRegistryLimits"}', value: 1 }
          - { labels: '{alertname="DarnerRestarts"}', value: 1 }
          - { labels: '{alertname="DarnerStorageFails"}', value: 1 }
  - name: a cluster at work, with a failure now and then
    interval: 1m
    input_series:
      - { series: 'darner_served_requests_total{instance="a",status="5xx"}', values: "0+1x60" }
      - { series: 'darner_served_requests_total{instance="a",status="2xx"}', values: "0+99x60" }
      - { series: 'darner_upstream_errors_total{registry="r",kind="unavailable"}', values: "0+1x60" }
      # Mistyped names and URLs.
      - { series: 'darner_upstream_errors_total{registry="r",kind="not_found"}', values: "0+7x60" }
      - { series: 'darner_upstream_errors_total{registry="files",kind="unavailable"}', values: "0+1x60" }
      - { series: 'darner_upstream_requests_total{registry="files",status="5xx"}', values: "0+1x60" }
      - { series: 'darner_upstream_requests_total{registry="r",status="2xx"}', values: "0+9x60" }
      - { series: 'darner_upstream_rate_limited_total{registry="r"}', values: "0 0 0 1 1x60" }
      - { series: 'darner_degraded{instance="a",part="runtime"}', values: "0x60" }
      - { series: 'darner_degraded{instance="a",part="registries"}', values: "1x60" }
      - { series: 'darner_store_errors_total{instance="a",kind="space"}', values: "3x60" }
      - { series: 'darner_store_quarantined_total{instance="a"}', values: "3x60" }
      - { series: 'darner_manager_database_errors_total{instance="m"}', values: "3x60" }
      - { series: 'darner_identity_certificate_expiry_timestamp_seconds{instance="a"}', values: "600000x60" }
      - { series: 'process_start_time_seconds{instance="a"}', values: "1x10 2x50" }
      - { series: 'darner_build_info{instance="a"}', values: "1x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: [] }
