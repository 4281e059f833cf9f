# Values for a highly available installation. docs/how-to/kubernetes.md#high-availability shows how to create the Secret
# darner-manager. The cluster needs a default StorageClass, and you provide the PostgreSQL database.

manager:
  # The chart adds a PodDisruptionBudget for the managers, and one for the schedulers.
  replicas: 2
  files:
    manager.postgres_url_file: { secret: darner-manager, key: postgres-url }
    # Encrypts the CA key and the other secrets in the database. A backup of the database is useless without this key.
    manager.seal_key_file: { secret: darner-manager, key: seal-key }
    manager.admin_password_file: { secret: darner-manager, key: admin-password }
  # Remove the first constraint if your nodes have no zone label, because Kubernetes would then ignore both.
  topologySpreadConstraints: &spread
    - { maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway }
    - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway }

scheduler:
  replicas: 2
  topologySpreadConstraints: *spread

seed:
  replicas: 3
  topologySpreadConstraints: *spread
  persistence: { size: 100Gi }

mirror:
  # On a busy node a mirror gets only the CPU that it requests, and that limits the speed of pulls.
  resources:
    requests: { cpu: 500m, memory: 256Mi }
  # Protects mirrors from eviction. GKE allows this class outside kube-system only with a ResourceQuota.
  # priorityClassName: system-node-critical

# Add metricsFrom and consoleFrom to restrict which pods can reach the metrics and the console.
networkPolicy: { enabled: true }

# With the Prometheus Operator and Grafana's sidecar:
# podMonitor: { enabled: true, labels: { release: prometheus } }
# alerts: { enabled: true, labels: { release: prometheus } }
# dashboard: { enabled: true }

# With an Ingress controller and cert-manager:
# console:
#   host: darner.example.com
#   tlsSecret: darner-tls
#   ingress: { enabled: true, className: nginx, annotations: { cert-manager.io/cluster-issuer: letsencrypt } }
