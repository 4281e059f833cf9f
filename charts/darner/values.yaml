# All values with their defaults. values.schema.json lists the allowed values.

image:
  repository: darner
  # Default: the chart's appVersion.
  tag: ""
  # sha256:…, in place of a tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# What the names of all objects begin with. Default: the release's name, with `darner` in it.
fullnameOverride: ""
# Replaces `darner` there, and in the label app.kubernetes.io/name. Set both only at the install: volumes go by name.
nameOverride: ""
# For the chart's objects and pods. A change restarts the pods.
commonLabels: {}
commonAnnotations: {}
# More objects for the release, such as an ExternalSecret. They may contain templates.
extraObjects: []

# Registries that are not known by themselves, or that need other settings than the known ones:
# - name: registry.example.com
#   url: https://registry.example.com    # http:// is taken when it is written out
#   tag_ttl: 60s                         # caches tags; by default every pull sees the latest push
#   max_connections: 16
#   ca: { configMap: registry-ca, key: ca.pem }
#   username: robot                      # fetches bytes; never stands in for a caller's own right
#   password: { secret: registry-login, key: password }
#   credentials: { secret: pull-secret, key: .dockerconfigjson }    # in place of both
# - name: acme.azurecr.io                # ECR, Artifact Registry and ACR need an entry only for settings like these
#   cloud_identity: true                 # logs in as the pod or the node; see serviceAccount below
#   open_repositories: [team/app]        # every client of the nodes may read these, with this entry's credentials
# Also mirrors, token_service, tag_stale, keep_removed, public_registry and credential_helper, as in docs/how-to/registries.md, private-images.md and outages.md.
# - name: "*.dkr.ecr.us-east-1.amazonaws.com"  # each registry called so, at https:// and its name
#   private: true                              # they may have addresses of private networks
#   keep_private_on_node: true                 # nodes do not share their private images
upstreams: []
# Mirrors also serve registries that are neither built in nor in `upstreams`.
unnamedRegistries: true
# The registry meant by requests that name none (dockerd names none).
defaultUpstream: docker.io

identity:
  # The manager gives every process a certificate, for the join token of its role. The tokens are in this Secret,
  # under the keys `scheduler`, `seed` and `mirror`. The manager makes those that are missing, and reads the
  # Secret again while it runs. Empty: <release>-tokens.
  tokensSecret: ""
  # Processes use plain text and do not authenticate each other. Only for a trusted network.
  insecure: false

# No manager, scheduler or seeds: only mirrors, which find each other by gossip. There is then no console and no
# preheat: docs/how-to/without-servers.md.
withoutServers:
  enabled: false
  # A Secret with the key `cluster.key`, which makes a node a member. Empty: the mirrors generate one.
  keySecret: ""
  # Other nodes reach the scheduler beside a mirror at <node address>:<schedulerPort>.
  schedulerPort: 7422
  # They find each other by the EndpointSlices of their service, asked of the Kubernetes API, in place of the
  # service's name in DNS. The mirrors' service account then gets the right to list them.
  endpointSlices: false

# Lets pods read models and datasets of the Hugging Face Hub through the mirror of their own node, at
# http://<release>-models.<namespace>/hf: docs/how-to/models.md. Any client that reaches this port of a node can read
# public ones there, and others only with a token that the hub accepts. It uses plain HTTP.
models: { enabled: false, port: 7426 }

# For sites behind slow links: docs/how-to/sites.md. Near the registry, set `enabled`: the first seed becomes the relay,
# behind the Service <release>-relay. At a site, set `address` to that Service's host:port. Both need a Secret whose
# `relay.key` has the same 64 hexadecimal digits.
relay:
  enabled: false
  address: ""
  keySecret: ""
  service: { type: LoadBalancer, port: 7427, annotations: {} }

# Mirrors and seeds take their zone and region from their Node, and jobs and pins select nodes by any of its labels.
nodeLabels: { enabled: true }

# docs/how-to/start-faster.md explains the next six, and the rights that they grant.
# Unpacks the new images of workloads and namespaces with the annotation darner/unpack-ahead: "true".
rollouts: { enabled: false }
# Lets jobs and pins unpack images, with the pull secrets of the release's namespace and of these, which must exist.
unpack: { enabled: false, namespaces: [] }
# For policies that make demands on every pod: what the pods that unpack images have.
unpackPods:
  labels: {}
  # Requested and set as limits, such as { cpu: 10m, memory: 32Mi }.
  resources: {}
  # The keys of labels that your webhooks add. The admission policy refuses all others.
  injectedLabels: []
# Images and models that nodes should always have:
# - name: base
#   images: [debian:12, hf://team/model]
#   nodeSelector: { pool: gpu }          # default: all nodes
#   unpack: true                         # then also namespace, pullSecrets and serviceAccount
#   checkEvery: 5m                       # for a moved tag
pins: []
# Removes this taint from a node when its mirror is ready, or after the timeout. Your node pools set it.
startupTaint:
  enabled: false
  key: startup-taint.cluster-autoscaler.kubernetes.io/darner
  timeout: 2m
# Narrows the rights to create pods and to edit nodes. It needs Kubernetes 1.30.
admissionPolicy: { enabled: true }

# For the Prometheus Operator: a PodMonitor of all processes, and files/alerts.yaml as a PrometheusRule. The labels are
# those that the operator's selectors ask for, such as `release: prometheus`.
podMonitor: { enabled: false, labels: {}, annotations: {}, interval: "", scrapeTimeout: "", relabelings: [], metricRelabelings: [] }
alerts: { enabled: false, labels: {}, annotations: {} }
# files/dashboard.json in a ConfigMap, where Grafana's sidecar finds it.
dashboard: { enabled: false, labels: { grafana_dashboard: "1" }, annotations: {} }

# Restricts access to each port. The lists are peers as in a NetworkPolicy; an empty list allows all sources.
networkPolicy: { enabled: false, metricsFrom: [], consoleFrom: [] }

# `helm test` reads this image through the mirror of every node, twice.
test: { enabled: true, image: "registry.k8s.io/pause:3.10" }

# Each of the roles below also takes:
#   settings:                            # of docs/reference/settings.md, over what the chart sets
#     log.filter: info,darner_mirror=debug
#     limits.upload: 50MB/s
#     node.labels.pool: gpu
#   env:                                 # as in a pod; proxies count for registries alone
#     - { name: HTTPS_PROXY, value: "http://proxy.example:3128" }
#   envFrom: []
#   podAnnotations: {}
#   podLabels: {}
#   affinity: {}
#   topologySpreadConstraints:           # default: seeds and controllers spread over nodes
#     - { maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway }  # selects the role's pods
#   podSecurityContext: {}               # these two are merged into the chart's
#   securityContext: {}
#   dnsConfig: {}
#   hostAliases: []
#   priorityClassName: ""
#   updateStrategy: {}                   # these five are for its Deployment (manager, scheduler), StatefulSet or DaemonSet
#   labels: {}
#   annotations: {}
#   minReadySeconds: 0
#   revisionHistoryLimit: 10
#   files:                               # settings that name a file, and the Secret that has it
#     manager.seal_key_file: { secret: darner-seal, key: seal.key }
#   volumes: []                          # more of them, as in a pod
#   volumeMounts: []
#   serviceAccount:                      # the chart makes <release>-darner-<role>
#     annotations: {}
#     name: mine                         # or, in its place, one that is there

# The console and the API of the manager.
console:
  # A Secret of the type kubernetes.io/tls. With it they are at the service <release>-console, port 443; without it
  # `kubectl port-forward` reaches them.
  tlsSecret: ""
  # Their name for browsers, which the certificate must have.
  host: ""
  service: { type: ClusterIP, annotations: {} }
  # It uses the same Secret. cert-manager makes that for `annotations: { cert-manager.io/cluster-issuer: … }`.
  ingress: { enabled: false, className: "", annotations: {} }
  # Makes an HTTPRoute for these Gateways. A ConfigMap with `ca.crt` is for a certificate that no public authority issued.
  gateway: { parentRefs: [], caConfigMap: "" }

manager:
  # Several need `files` with a manager.postgres_url_file, and keep nothing in a volume.
  replicas: 1
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 256Mi }
  persistence:
    enabled: true
    size: 1Gi
    storageClass: ""
    annotations: {}
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

scheduler:
  replicas: 1
  resources:
    requests: { cpu: 100m, memory: 64Mi }
    limits: { memory: 512Mi }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

# Runs only for startupTaint, and for rollouts without servers. Two, because new nodes wait while none runs.
controller:
  replicas: 2
  resources:
    requests: { cpu: 10m, memory: 32Mi }
    limits: { memory: 256Mi }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

# Seeds read from the registries for the whole cluster.
seed:
  replicas: 2
  # Empty: four fifths of persistence.size, or 80GiB without a volume.
  capacity: ""
  # As mirror.keepFree. null: 20 on the kubelet's disk, about 5 on a volume of its own.
  keepFree: null
  resources:
    requests: { cpu: 200m, memory: 128Mi }
    limits: { memory: 1Gi }
  persistence:
    enabled: true
    size: 100Gi
    storageClass: ""
    annotations: {}
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

# One mirror on every node.
mirror:
  # Content is kept here on the node, beside what containerd keeps.
  hostPath: /var/lib/darner
  # Leaves it there when the chart is uninstalled.
  keepData: false
  # Mirrors also trust the certificate authorities of their node. An init container without privileges copies them from /etc.
  nodeTrustStore: true
  # For public and private content together. store.private_capacity in `settings` gives private content separate space.
  capacity: 20GiB
  # Percent of the node's disk that the mirror keeps free, whatever its capacity. It must be above the kubelet's eviction
  # thresholds, which are 15 % and 10 % by default. null: 20.
  keepFree: null
  # Container runtimes reach the mirror at 127.0.0.1:<registryPort>, other nodes at
  # <node address>:<piecesPort>.
  registryPort: 7420
  piecesPort: 7421
  adminPort: 7430
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 1Gi }
  # Resources of the steps that prepare the node.
  setupResources:
    requests: { cpu: 10m, memory: 16Mi }
    limits: { memory: 64Mi }
  # system-node-critical keeps mirrors where a node runs short. Some clusters, GKE among them, take it outside of
  # kube-system only where a ResourceQuota allows it, and start no mirror otherwise.
  priorityClassName: ""
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 10% }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations:
    - operator: Exists
  containerd:
    # Maintains <certsDir>/_default/hosts.toml on each node while its mirror runs, so that containerd tries the mirror
    # first for every registry.
    configure: true
    certsDir: /etc/containerd/certs.d
    # Also adds the mirror to existing hosts.toml files, and removes it when the mirror stops. Without this, registries
    # with their own directory in certsDir bypass the mirror.
    adopt: false
    # Where containerd keeps its data; k3s: /var/lib/rancher/k3s/agent/containerd, RKE2 the same with rke2. Mirrors give
    # other nodes the images in there, and keep no second copy of them. "" for another runtime.
    root: /var/lib/containerd
    # true or false: writes this value for discard_unpacked_layers to /etc/containerd on each node. It takes effect when
    # containerd restarts, and stays after `helm uninstall`. With true, only the mirror keeps a copy of each layer, and
    # images cannot be exported from containerd. null changes nothing.
    discardUnpackedLayers: null
