# Every value set to something else than its default.
image:
  repository: registry.example.com:5000/tools/darner
  tag: 0.1.0-rc.1
  pullPolicy: Always
imagePullSecrets:
  - name: registry-login
openInOutage: ["registry.example.com:5000/team/*", "*.dkr.ecr.us-east-1.amazonaws.com/*"]
assumeDown: ["registry.example.com:5000"]
tagsOnlyFromSeeds: true
upstreams:
  - name: registry.example.com:5000
    url: https://registry.example.com:5000
    tag_ttl: 5m
    max_connections: 8
    ca: { configMap: registry-ca, key: ca.pem }
    username: robot$darner
    password: { secret: registry-login, key: password }
  - name: plain.example.com
    url: http://10.0.0.9:5000/prefix
    tag_stale: 1h
    keep_removed: 30d
    public_registry: true
    token_service: https://gitlab.example.com
    mirrors: ["https://near.example.com", "http://10.0.0.8:5000"]
    credentials: { secret: pull-secret, key: .dockerconfigjson }
  - name: 1.dkr.ecr.eu-west-1.amazonaws.com
    url: https://1.dkr.ecr.eu-west-1.amazonaws.com
    credential_helper: ecr-login
  - name: docker.io
    url: https://registry-1.docker.io
    username: robot
    password: { secret: docker-login, key: token }
  - name: "*.dkr.ecr.*.amazonaws.com"
    private: true
    keep_private_on_node: true
    tag_ttl: 1h
  - name: acme.azurecr.io
    cloud_identity: true
    open_repositories: [team/app, "shared/*"]
defaultUpstream: registry.example.com:5000
models: { enabled: true, port: 7500 }
pods: { networks: [10.244.0.0/16, "fd00:10:244::/56"], port: 7528 }
podMonitor:
  enabled: true
  labels: { release: prometheus }
manager:
  replicas: 2
  priorityClassName: important
  files:
    manager.admin_password_file: { secret: darner-admin, key: password }
    manager.seal_key_file: { secret: darner-keys, key: seal.key }
    manager.postgres_url_file: { secret: darner-keys, key: postgres }
    oidc.client_secret_file: { secret: darner-keys, key: oidc }
  volumes: [{ name: scratch, emptyDir: {} }]
  volumeMounts: [{ name: scratch, mountPath: /scratch }]
  settings:
    log.format: json
    oidc.issuer: https://accounts.example.com
    oidc.client_id: darner
    oidc.public_url: https://darner.example.com
    oidc.viewer_groups: ["*"]
  env: [{ name: TZ, value: UTC }]
  podAnnotations: { example.com/a: "1" }
  podLabels: { example.com/b: "2" }
  affinity: { nodeAffinity: {} }
  serviceAccount: { name: somebody }
  resources: { limits: { cpu: 1, memory: 1Gi } }
  persistence: { enabled: true, size: 2Gi, storageClass: fast }
  nodeSelector: { pool: infra }
  tolerations: [{ key: infra, operator: Exists, effect: NoSchedule }]
scheduler:
  replicas: 3
  settings: { scheduler.settle: 5s }
  updateStrategy: { type: Recreate }
  resources: {}
  nodeSelector: { pool: infra }
  tolerations: [{ key: infra, operator: Exists, effect: NoSchedule }]
seed:
  replicas: 5
  env:
    - { name: HTTPS_PROXY, valueFrom: { secretKeyRef: { name: proxy, key: url } } }
    - { name: NO_PROXY, value: "10.0.0.0/8,$(POD_IP)" }
  podAnnotations: { example.com/a: "1" }
  podLabels: { azure.workload.identity/use: "true" }
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 1
          podAffinityTerm:
            topologyKey: topology.kubernetes.io/zone
            labelSelector: { matchLabels: { app.kubernetes.io/component: seed } }
  serviceAccount:
    annotations: { eks.amazonaws.com/role-arn: "arn:aws:iam::1:role/darner" }
  capacity: 900GiB
  resources: { requests: { cpu: 4 } }
  persistence: { enabled: true, size: 1Ti, storageClass: fast }
  nodeSelector: { pool: infra }
  tolerations: [{ key: infra, operator: Exists, effect: NoSchedule }]
mirror:
  keepFree: 25
  settings:
    log.filter: info,darner_mirror=debug
    limits.upload: 50MiB
    store.private_capacity: 20000000
    store.scrub_share: 10
    registry.logins: ["registry.example.com:5000", ghcr.io]
    node.labels.pool: gpu
    route: '[{ host = "files.example.com", to = "swarm" }]'
  hostPath: /data/darner
  capacity: 1.5TiB
  registryPort: 17420
  piecesPort: 17421
  adminPort: 17430
  resources: {}
  setupResources: {}
  priorityClassName: system-node-critical
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1 } }
  nodeSelector: { pool: gpu }
  tolerations: [{ key: gpu, operator: Exists }]
  containerd:
    configure: true
    adopt: true
    discardUnpackedLayers: true
    certsDir: /var/lib/rancher/k3s/agent/etc/containerd/certs.d
identity:
  tokensSecret: cluster-tokens
alerts: { enabled: true, labels: { release: prometheus } }
dashboard: { enabled: true }
fullnameOverride: images
networkPolicy:
  enabled: true
  metricsFrom: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
console:
  tlsSecret: darner-tls
  host: darner.example.com
  service: { type: NodePort }
  ingress: { enabled: true, className: nginx, annotations: { cert-manager.io/cluster-issuer: letsencrypt } }
  gateway: { parentRefs: [{ name: public }], caConfigMap: authorities }
nodeLabels: { enabled: false }
admissionPolicy: { enabled: false }
rollouts: { enabled: true }
unpack: { enabled: true, namespaces: [team, darner] }
unpackPods: { labels: { app: darner, example.com/team: infra }, resources: { cpu: 10m, memory: 32Mi }, injectedLabels: [cost] }
startupTaint: { enabled: true, key: example.com/mirror, timeout: 30s }
controller: { replicas: 3, tolerations: [{ operator: Exists }] }
pins:
  - { name: models, images: ["hf://team/model"] }
  - name: base
    images: ["debian:12"]
    nodeSelector: { pool: gpu, kubernetes.io/arch: amd64 }
    unpack: true
    namespace: team
    pullSecrets: [login]
    serviceAccount: puller
    checkEvery: 1h
