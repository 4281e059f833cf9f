# All values with their defaults. values.schema.json lists the allowed values.
# "As installed" needs Helm or Flux. Argo CD and `helm template` cannot look into the cluster, and always render a new install.

# default or restricted: see values-restricted.yaml. null: as installed, or else default.
profile: null

global:
  # Replaces the registry in `image` and `test.image`; their paths, tags and digests stay. It may end in a path.
  # Copy the images there with `skopeo copy --all --preserve-digests`.
  imageRegistry: ""
image:
  repository: darner
  # Default: the digest of the image that was pushed to this repository with the chart, or else the chart's appVersion.
  tag: ""
  # A digest (sha256:…) takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# The prefix of all objects' names. Default: the release's name, followed by `darner` unless it contains that.
fullnameOverride: ""
# Replaces `darner` in that prefix, and in the label app.kubernetes.io/name. Do not change either after the install,
# because the pods would get new volumes.
nameOverride: ""
# The chart adds these to all its objects and pods. A change restarts the pods.
commonLabels: {}
commonAnnotations: {}
# More objects for the release, such as an ExternalSecret. They may contain templates.
extraObjects: []
# The servers' pods name no user or group, so that OpenShift can assign them. Mirrors keep the user that owns mirror.hostPath.
platformAssignsUsers: false

# Registries that need settings, such as credentials or a CA certificate:
# - name: registry.example.com
#   url: https://registry.example.com    # write http:// for a registry without TLS
#   tag_ttl: 60s                         # caches tags; by default every pull sees the latest push
#   max_connections: 64
#   ca: { configMap: registry-ca, key: ca.pem }
#   username: robot                      # nodes download with this account; clients still need their own
#   password: { secret: registry-login, key: password }
#   credentials: { secret: pull-secret, key: .dockerconfigjson }    # in place of username and password
# - name: docker.io                      # a built-in registry needs no url
#   mirrors: [https://harbor.example/v2/hubproxy]    # caches, which get the logins of `credentials` that name them
# - name: acme.azurecr.io                # ECR, Artifact Registry and ACR need an entry only for settings like these
#   cloud_identity: true                 # logs in as the pod or the node; see serviceAccount below
#   open_repositories: [team/app]        # every client of the nodes may read these, with this entry's credentials
# - name: "*.dkr.ecr.us-east-1.amazonaws.com"  # all registries that match, each at https://<its name>
#   private: true                              # they may have addresses of private networks
#   keep_private_on_node: true                 # nodes do not share their private images
# An entry also takes token_service, tag_stale, keep_removed, public_registry and credential_helper:
# docs/reference/settings.md.
upstreams: []
# Mirrors also serve registries that are neither built in nor in `upstreams`.
unnamedRegistries: true
# The registry for requests that do not name one, such as those of dockerd.
defaultUpstream: docker.io
# Private repositories that every node may pull from the cluster, without credentials, while their registry is down:
# ["harbor.example/team/*"], or ["*"]. Read docs/how-to/outages.md first. During an outage, use the ConfigMap
# that `helm get notes` names instead, which restarts nothing.
openInOutage: []
# Registries that count as down although they respond, as when a cloud issues no tokens. A 401 from them counts as a failure, so
# nodes serve the public images that they hold, and the images of openInOutage. Remove the registries after the outage.
assumeDown: []
# Where seeds read a registry, nodes take its public tags only from the seeds, even while the registry is down. Compromised
# mirrors then cannot forge or withhold a tag, but a tag that no seed knows fails in an outage.
tagsOnlyFromSeeds: false

# The proxy through which mirrors and seeds reach registries. Give them the one that containerd has:
#   https: http://proxy.example:3128     # with a password: { secret: company-proxy, key: url }
#   http: http://proxy.example:3128      # for registries without TLS
#   noProxy: [.corp.example, 10.0.0.0/8] # or a comma-separated string; traffic within Darner and to Kubernetes needs no entry
# Traces use the proxy too, unless noProxy has their collector.
proxy: {}

identity:
  # The manager issues each pod a certificate in exchange for its service account token. Hosts outside the cluster may
  # join with the standing tokens in this Secret, under the keys `scheduler`, `seed` and `mirror`. The manager generates
  # those that are missing, and reads the Secret again while it runs. Empty: there are none.
  tokensSecret: ""
  # Processes use plain text and do not authenticate each other. Only for a trusted network.
  insecure: false

# While no scheduler is up, mirrors find each other by gossip, so that they keep sharing and cover an outage.
# null: on if there are no seeds. It also uses withoutServers.schedulerPort and withoutServers.endpointSlices.
gossip: { enabled: null }

# No manager, scheduler or seeds: only mirrors, which find each other by gossip. There is then no console and no
# pre-pull jobs or pins; `rollouts` and `startupTaint` still work. See docs/how-to/hosts.md#mirrors-only.
withoutServers:
  enabled: false
  # A Secret with the key `cluster.key`, which makes a node a member. Empty: the mirrors generate one.
  keySecret: ""
  # Other nodes reach the scheduler beside a mirror at <node address>:<schedulerPort>.
  schedulerPort: 7422
  # Mirrors find each other through the Kubernetes API instead of DNS. Their service account may then list EndpointSlices.
  endpointSlices: false

# Lets pods read models and datasets of the Hugging Face Hub through the mirror of their own node, at
# http://<release>-models.<namespace>/hf: docs/how-to/models.md. Any client that reaches this port of a node can read
# public ones there, and others only with a token that the hub accepts. It uses plain HTTP.
models: { enabled: false, port: 7426 }

# Lets Docker, BuildKit and kind in pods pull through the mirror of their own node, at http://<release>-images.<namespace>:
# docs/how-to/builds.md. List the pod CIDRs to turn it on, such as [10.244.0.0/16]. They get only public images
# of built-in registries and `upstreams`, over plain HTTP. The port ignores credentials, and does not serve open repositories,
# imported images, tag lists, files or models. Pods share the node's cache and bandwidth, but have a separate max_requests
# limit. They can use an eighth of a registry's max_connections for lookups, and a quarter for downloads.
pods: { networks: [], port: 7428 }

# For edge sites: docs/how-to/edge-sites.md. Near the registry, set `enabled`: the first seed becomes the relay,
# behind the Service <release>-relay. At a site, set `address` to that Service's host:port. Both need a Secret whose
# `relay.key` has the site's key, or at the relay the keys of all sites.
relay:
  enabled: false
  address: ""
  keySecret: ""
  service: { type: LoadBalancer, port: 7427, annotations: {} }

# Lets hosts outside the cluster join, such as CI runners with Docker: docs/how-to/hosts.md#beside-a-cluster. The Service
# <release>-hosts exposes the manager. Schedulers and seeds each take a port of their node, so no two of a kind share a node.
hosts:
  enabled: false
  # The host:port at which hosts reach that Service. The printed join command names it.
  address: ""
  # With the type NodePort, you can also choose a nodePort.
  service: { type: LoadBalancer, port: 7423, annotations: {} }
  seedPort: 7441
  schedulerPort: 7442

# Mirrors and seeds take their zone and region from their Node, and jobs and pins select nodes by any of its labels.
# Mirrors also use the Node's image list to detect pulls that bypass them.
nodeLabels: { enabled: true }

# The manager reads how long pods waited for images from the kubelets' events. The RBAC permission covers all events of the cluster.
# null: on, except in the restricted profile.
pullEvents: { enabled: null }

# docs/how-to/start-faster.md explains pre-pulling, and the RBAC permissions that it needs.
# Pre-pulls the new images of workloads and namespaces with the annotation darner/unpack-ahead: "true".
# The annotation also works on a pod template, and "false" exempts a workload from its namespace's annotation. Image volumes
# are included; CronJobs and Argo Rollouts are not. Pause a Deployment, or use OnDelete, to prepare all nodes before any pod is
# replaced. The seeds also fetch the images of pods that are waiting for a node.
rollouts: { enabled: false }
# Lets jobs and pins pre-pull images, with the imagePullSecrets of the release's namespace and of these, which must exist.
unpack: { enabled: false, namespaces: [] }
# The pods that pre-pull images. Set the labels and resources that your policies require. The pods run in Darner's namespace,
# unless they need a workload's imagePullSecrets. These rules keep them out of the workloads' way:
# - If a ResourceQuota counts them, it must have room for 100 more pods, and for at least as many as are already in use. In
#   Darner's namespace and in unpack.namespaces, room for ten is enough.
# - No PodDisruptionBudget may select them. Add { key: darner/unpack, operator: DoesNotExist } to an empty selector.
# - They leave two pod slots free on a node, avoid nodes under disk pressure, and wait twelve seconds after a node has joined or
#   lost a taint. A job waits at most two minutes for a pod that is starting.
# - An image of unknown size counts as 1 GiB or as the node's largest image, and needs at most a quarter of the disk.
# - A pre-pull fails after an hour, or after two minutes on a node that is full or not ready.
# They cannot run in a namespace that injects sidecars or forbids user 65532, but they opt out of Istio and Linkerd.
unpackPods:
  labels: {}
  # Requested and set as limits, such as { cpu: 10m, memory: 32Mi }.
  resources: {}
  # The keys of labels that your webhooks add. The admission policy refuses all others.
  injectedLabels: []
# Images and models that nodes should always have; see docs/how-to/large-images.md.
# - name: base
#   images: [debian:12, hf://team/model]
#   nodeSelector: { pool: gpu }          # default: all nodes
#   unpack: true                         # then also namespace, pullSecrets and serviceAccount
#   checkEvery: 5m                       # how often a node checks whether the tag has moved
# A pin checks a private tag with a pod, unless the mirrors have credentials. Karpenter ignores that pod only in Darner's
# namespace, so keep the pull secret there.
pins: []
# Unpacks layers for containerd while they download, so that pods start sooner: see docs/how-to/fast-unpack.md.
# It adds a container with containerd's socket to each mirror's pod, which amounts to root on the node.
fastUnpack:
  # null: as installed, so that no upgrade adds that container. On in a new install, except in the restricted profile.
  enabled: null
  # auto: that of containerd, k3s, RKE2 or k0s.
  containerdSocket: auto
  # No limits: it uses all idle cores during a pull, and a memory limit would count the page cache of the unpacked files.
  # On nodes whose CPUs are saturated, it gains only with a request of at least 500m.
  resources:
    requests: { cpu: 10m, memory: 128Mi }
  # That page cache invites eviction. Unless mirror.priorityClassName is set, mirrors get a class that preempts no pod.
  createPriorityClass: true
  # If a busy node gives it fewer CPU cores, it leaves the image to containerd. With 0 it never does.
  minCores: 0.5
# Removes this taint from a node when its mirror is ready, or after the timeout. Your node pools must set it. The Cluster
# Autoscaler recognises a startup taint by this prefix. Where the chart configures /etc/containerd, the controller also waits
# until _default/hosts.toml names the mirror. The node then gets the event MirrorReady. See docs/how-to/autoscaling.md.
startupTaint:
  enabled: false
  key: startup-taint.cluster-autoscaler.kubernetes.io/darner
  timeout: 2m
# Restricts the RBAC permissions to create pods and to edit nodes. It needs Kubernetes 1.30.
admissionPolicy: { enabled: true }

# For the Prometheus Operator: a PodMonitor of all processes, and files/alerts.yaml as a PrometheusRule. The labels are
# those that the operator's selectors ask for, such as `release: prometheus`.
podMonitor: { enabled: false, labels: {}, annotations: {}, interval: "", scrapeTimeout: "", relabelings: [], metricRelabelings: [] }
alerts: { enabled: false, labels: {}, annotations: {} }
# files/dashboard.json in a ConfigMap, where Grafana's sidecar finds it.
dashboard: { enabled: false, labels: { grafana_dashboard: "1" }, annotations: {} }

# Restricts access to each port. The lists are peers as in a NetworkPolicy; an empty list allows all sources.
# Mirrors use the host network, which NetworkPolicies do not cover.
networkPolicy: { enabled: false, metricsFrom: [], consoleFrom: [] }

# `helm test` reads this image through the mirror of every node, twice. It also has each kubelet pull Darner's own image,
# and fails if that bypasses the mirror. With image.pullPolicy=Never it skips that pull.
test: { enabled: true, image: "registry.k8s.io/pause:3.10" }

# Each of the roles below also takes:
#   settings:                            # see docs/reference/settings.md; these override the chart's
#     log.filter: info,darner_mirror=debug
#     limits.upload: 50MB/s
#     node: { labels: { pool: gpu } }    # a nested key overrides a dotted one
#   env:                                 # as in a pod; these override the chart's variables, also those of `proxy`
#     - { name: AWS_REGION, value: eu-west-1 }
#   envFrom: []
#   podAnnotations: {}
#   podLabels: {}
#   affinity: {}
#   topologySpreadConstraints:           # default: seeds and controllers spread over nodes
#     - { maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway }  # selects the role's pods
#   podSecurityContext: {}               # these two are merged into the chart's; seLinuxOptions replaces the mirrors' spc_t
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
#   volumes: []                          # added to the pod's own
#   volumeMounts: []
#   serviceAccount:                      # the chart makes <release>-darner-<role>
#     annotations: {}
#     name: mine                         # an existing account to use instead

# The console and the API of the manager.
console:
  # A Secret of the type kubernetes.io/tls. With it, the Service <release>-console serves both at port 443. Without it,
  # use `kubectl port-forward`.
  tlsSecret: ""
  # The host name that browsers use. The certificate must have it.
  host: ""
  service: { type: ClusterIP, annotations: {} }
  # The Ingress uses the same Secret. cert-manager creates that if you set `annotations: { cert-manager.io/cluster-issuer: … }`.
  ingress: { enabled: false, className: "", annotations: {} }
  # Creates an HTTPRoute for these Gateways. If a private CA issued the certificate, name a ConfigMap with its `ca.crt`.
  gateway: { parentRefs: [], caConfigMap: "" }

manager:
  # For a first administrator `admin` without the setup link, name the Secret with its password:
  # files:
  #   manager.admin_password_file: { secret: darner-admin, key: password }
  # For high availability, replicas share PostgreSQL and use no volume: see values-production.yaml.
  replicas: 1
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 256Mi }
  # Without a volume, a replaced manager loses its accounts, rules and jobs, and all processes join again.
  persistence:
    enabled: true
    # The manager uses its node's disk instead of a volume. Choose it if the cluster has no StorageClass.
    temporary: false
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

# The controller runs only for startupTaint, and for rollouts without servers. New nodes wait while none is running, so
# there are two.
controller:
  replicas: 2
  resources:
    requests: { cpu: 10m, memory: 32Mi }
    limits: { memory: 256Mi }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

# Seeds read from the registries for the whole cluster. With 0 replicas, mirrors do that for each other.
seed:
  # null: as installed. A new install has one for each claim that earlier seeds have left, or else none.
  # Where that would leave relay.enabled or tagsOnlyFromSeeds without a seed, there are two.
  replicas: null
  # Empty: four fifths of persistence.size, 8GiB on temporary space, or 80GiB with persistence.enabled=false.
  capacity: ""
  # See mirror.keepFree. Default: 20 on the kubelet's disk, and about 5 on a volume of its own.
  keepFree: null
  resources:
    requests: { cpu: 200m, memory: 128Mi }
    limits: { memory: 1Gi }
  # Growing a volume needs allowVolumeExpansion. Volumes cannot shrink, so a rollback to a smaller size reports an error, but
  # applies everything else.
  persistence:
    enabled: true
    # Each seed uses up to 10 GiB of its node's disk instead of a volume, as it does without a default StorageClass.
    temporary: false
    size: 100Gi
    storageClass: ""
    annotations: {}
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []

# One mirror on every node.
mirror:
  # The directory of the mirror's cache on the node.
  hostPath: /var/lib/darner
  # Keeps that directory when the chart is uninstalled. Imported images are always kept. So is the cache if the API
  # server does not confirm that the DaemonSet was deleted; the mirror logs that.
  keepData: false
  # Mirrors also trust the CA certificates of their node. The init container copies them from /etc, and the mirror mounts the
  # node's CA bundle, so a CA from update-ca-certificates or update-ca-trust needs no restart. That mount needs
  # containerd.configure and containerd.certsDir at their defaults, and the default profile.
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
  # Resources of the containers that prepare the node.
  setupResources:
    requests: { cpu: 10m, memory: 16Mi }
    limits: { memory: 64Mi }
  # With system-node-critical, a full node makes room for its mirror, and a node under pressure does not evict it. Some
  # clusters, GKE among them, start such pods outside kube-system only if a ResourceQuota allows it.
  priorityClassName: ""
  # On a full node a mirror stays Pending. `helm upgrade` adds such mirrors to maxUnavailable, so that they block no rollout.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 10% }
  nodeSelector: { kubernetes.io/os: linux }
  tolerations:
    - operator: Exists
  containerd:
    # Maintains <certsDir>/_default/hosts.toml on each node while its mirror runs, so that containerd tries the mirror
    # first for every registry. For tags in an outage, it also keeps a directory for each built-in registry and each one in
    # `upstreams`, and for any other while that fails.
    configure: true
    # These keep containerd in directories of their own, which `auto` covers only if they are mounted. true or false: whether
    # they are. null: if Helm sees such a node, or if an earlier revision has mounted them for that reason or by this value.
    distributions: { k3s: null, rke2: null, k0s: null }
    # The directory of hosts.toml files, and the only one that the sidecar can write to. auto: when the pod starts, the init
    # container finds it in /etc/containerd, or in that directory of k3s or RKE2. docs/security.md lists the mounts.
    certsDir: auto
    # A registry with its own directory in certsDir bypasses the mirror, unless the sidecar adds the mirror to its hosts.toml
    # while it runs. null: only to files that name just their registry and its CA, and that k3s did not generate.
    # false: to none. true: also to the others; one that names a cache needs the same hosts in `upstreams`.
    adopt: null
    # Where containerd keeps its data. Mirrors serve its layers to other nodes, and keep no second copy of them.
    # auto: /var/lib/containerd, or its place in k3s, RKE2 and k0s. Set "" if the nodes have another runtime.
    # With auto, here and in certsDir, the missing directories are created and remain as empty directories.
    root: auto
    # true or false: writes this value for discard_unpacked_layers to /etc/containerd on each node. It takes effect when
    # containerd restarts, and stays after `helm uninstall`. With true, only the mirror keeps a copy of each layer, and
    # images cannot be exported from containerd. null changes nothing. k3s and RKE2 ignore it.
    discardUnpackedLayers: null
