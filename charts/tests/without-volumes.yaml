# A cluster that can give no volumes: what would be in them is lost with the pod.
manager:
  persistence: { enabled: false }
seed:
  replicas: 2
  persistence: { enabled: false }
