# The values that most charts take. values.py checks their effect.
commonLabels: { team: platform, app.kubernetes.io/part-of: delivery }
commonAnnotations: { example.com/owner: platform }
extraObjects:
  - { apiVersion: v1, kind: ConfigMap, metadata: { name: "{{ .Release.Name }}-extra" }, data: { NO_COLOR: "1" } }
upstreams:
  - { name: registry.example.com, url: "https://registry.example.com", tag_stale: 1h30m, keep_removed: 7 days }
  - { name: docker.io, mirrors: ["https://harbor.example/v2/hubproxy"] }
scheduler:
  labels: { tier: control }
  annotations: { example.com/reload: "true" }
  revisionHistoryLimit: 0
  minReadySeconds: 1
  envFrom: [{ configMapRef: { name: darner-extra } }]
  dnsConfig: { options: [{ name: ndots, value: "4" }] }
  hostAliases: [{ ip: 192.0.2.1, hostnames: [old.example.com] }]
  podSecurityContext: { supplementalGroups: [1000680000] }
  securityContext: { privileged: false }
seed:
  replicas: 2
  persistence: { size: 120GiB, annotations: { example.com/backup: never } }
  topologySpreadConstraints:
    - { maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway }
mirror:
  capacity: 20Gi
