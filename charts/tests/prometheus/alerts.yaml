# For `promtool test rules`: histories that e2e/python/monitoring.py cannot play on real processes with its short minutes.
rule_files: [../../darner/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a process stays down for hours, or has never answered
    interval: 1m
    input_series:
      - { series: 'up{job="pods",instance="a"}', values: "1x5 0x180" }
      - { series: 'darner_build_info{job="pods",instance="a"}', values: "1x5" }
      - { series: 'up{job="tools/darner",instance="b"}', values: "0x180" }
      - { series: 'up{job="darner/postgres",instance="c"}', values: "0x180" }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DarnerProcessDown",alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - { labels: '{instance="a"}', value: 1 }
          - { labels: '{instance="b"}', value: 1 }
  - name: one node serves held images for half an hour, and another for five minutes
    interval: 1m
    input_series:
      - { series: 'darner_degraded{instance="a",part="registry"}', values: "1x30 0x30" }
      - { series: 'darner_degraded{instance="b",part="registry"}', values: "1x5 0x55" }
    alert_rule_test:
      - { alertname: DarnerServesHeldImages, eval_time: 9m, exp_alerts: [] }
      - alertname: DarnerServesHeldImages
        eval_time: 10m
        exp_alerts:
          - exp_labels: { instance: a, part: registry, severity: warning }
            exp_annotations:
              summary: The node at a serves held images for a registry that is not healthy.
              description: Tags may be old. `darner status` names the registry, the cause and since when.
      - { alertname: DarnerDegraded, eval_time: 20m, exp_alerts: [] }
      - { alertname: DarnerServesHeldImages, eval_time: 31m, exp_alerts: [] }
  - name: a cluster at work, with a failure now and then
    interval: 1m
    input_series:
      - { series: 'darner_served_requests_total{instance="a",status="5xx"}', values: "0+1x60" }
      - { series: 'darner_served_requests_total{instance="a",status="2xx"}', values: "0+99x60" }
      # One burst of failed reads, and no read after it.
      - { series: 'darner_upstream_failing{instance="a",registry="q"}', values: "0 1x10 0x50" }
      - { series: 'darner_upstream_errors_total{instance="a",registry="q"}', values: "0 2x60" }
      # Only the seed has a way to this registry.
      - { series: 'darner_upstream_failing{instance="a",registry="r"}', values: "1x60" }
      - { series: 'darner_upstream_errors_total{instance="a",registry="r"}', values: "0+1x60" }
      - { series: 'darner_upstream_successes_total{instance="seed",registry="r"}', values: "0+1x60" }
      - { series: 'darner_upstream_rate_limited_total{registry="r"}', values: "0 0 0 1x60" }
      - { series: 'darner_degraded{instance="a",part="registries"}', values: "1x60" }
      - { series: 'darner_store_errors_total{instance="a",kind="mismatch"}', values: "0 0 1x60" }
      - { series: 'darner_manager_database_errors_total{instance="m"}', values: "0 0 3x60" }
      - { series: 'process_start_time_seconds{instance="a"}', values: "1x10 2x50" }
      - { series: 'darner_build_info{instance="a"}', values: "1x60" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }
