{{/* What Darner accepts for each setting. tests/agreement.py compares these rules with the binary. */}}

{{/* Regular expressions for the parts of several formats, in JSON. */}}
{{- define "darner.syntax" -}}
{{- $octet := `(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)` -}}
{{- $ipv4 := printf `(%s\.){3}%s` $octet $octet -}}
{{- $group := `[[:xdigit:]]{1,4}` -}}
{{- $ipv6 := printf `(%s:){7}%s|(%s:){6}%s` $group $group $group $ipv4 -}}
{{- /* One alternative for each number of groups before the `::`. */ -}}
{{- range $before := until 8 -}}
{{- $after := list "" -}}
{{- if lt $before 7 }}{{ $after = append $after (printf `(%s:){0,%d}%s` $group (sub 6 $before) $group) }}{{ end -}}
{{- if lt $before 6 }}{{ $after = append $after (printf `(%s:){0,%d}%s` $group (sub 5 $before) $ipv4) }}{{ end -}}
{{- $ipv6 = printf `%s|%s:(%s)` $ipv6 (eq $before 0 | ternary ":" (printf `(%s:){%d}` $group $before)) (join "|" $after) -}}
{{- end -}}
{{- $region := `[^.]*\d` -}}
{{- $clouds := list
  `(.+\.)?gcr\.io|.*-docker\.pkg\.dev|docker\.[^.]+\.rep\.pkg\.dev|docker\.s3nsregistry\.fr`
  `.+\.azurecr\.(io|cn|us|de|sovcloud-azure\.de|eaglex\.ic\.gov|microsoft\.scloud)`
  (printf `\d+\.dkr\.ecr(-fips)?\.%s\.(amazonaws\.(com|com\.cn|eu)|c2s\.ic\.gov|sc2s\.sgov\.gov|cloud\.adc-e\.uk|csp\.hci\.ic\.gov)` $region)
  (printf `\d+\.dkr-ecr(-fips)?\.%s\.on\.(aws|amazonwebservices\.(com\.cn|eu))` $region) -}}
{{- $cloud := printf `(%s)(:443)?` (join "|" $clouds) -}}
{{- $builtIn := `(docker|ghcr|quay|registry\.k8s|nvcr)\.io|mcr\.microsoft\.com|public\.ecr\.aws|registry\.gitlab\.com|huggingface\.co` -}}
{{ dict "ipv4" $ipv4 "ipv6" (printf "(%s)" $ipv6) "cloud" $cloud
  "builtIn" (printf `^(%s|%s|ecr-public\.aws\.com(:443)?)$` $builtIn $cloud)
  "loopback" `^(\[?127\.|\[[0:]+:0*1\])` | toJson }}
{{- end }}

{{/* The formats of texts, in YAML. Each is a list of steps, and the first step that fails gives its `advice`. A text must
     match a step's `is`, must not match its `not`, and must have at most `bytes`. A step with `if` applies only to texts
     that match it. Call with darner.syntax. */}}
{{- define "darner.formats" -}}
{{- $port := `([1-9]\d{0,3}|[1-5]\d{4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5])` }}
{{- $anyPort := printf `(0*%s|0+)` $port }}
{{- $label := `[[:alnum:]]([[:alnum:]-]{0,61}[[:alnum:]])?` }}
{{- $registry := printf `(%s(\.%s)*|\[%s\])(:%s)?` $label $label .ipv6 $port }}
{{- $wildcard := printf `((\*|%s)\.)*\*(\.%s)+\.[[:alpha:]]([[:alnum:]-]{0,61}[[:alnum:]])?(:%s)?` $label $label $port }}
{{- $repository := `[a-z\d]+(([./]|__?|-+)[a-z\d]+)*` }}
{{- $repositories := replace `\d` `\d*` $repository }}
{{- $hubAlias := `(?i:index|registry-1)\.(?i:docker\.io)` }}
{{- $hubName := `[\w-][\w.-]{0,95}` }}
{{- $model := `(hf://|((docker|oci)://)?(?i:huggingface\.co)/)` }}
{{- $dnsLabel := `[a-z\d]([a-z\d-]{0,61}[a-z\d])?` }}
{{- $decimal := `(\d+\.?\d*|\.\d+)` }}
{{- $size := printf `(\+?\d{1,19}|%s\s*([kmgtpe]i?b?|b))` $decimal }}
{{- $amount := `\d[\d\s]*(\.\s*\d[\d\s]*)?` }}
{{- $unit := `(nanos|[nu]sec|[nuµ]s|millis|msec|ms|[smhdwyM]|(sec|second|min|minute|hr|hour|day|wk|week|month|yr|year)s?)` }}
{{- $scheme := `(?i)^\s*https?:[/\\]*(:?@)?` }}
{{- $host := printf `(([^\x00-\x20#/:<>?@\[\\\]^|%%]|%%[[:xdigit:]]{2})+|\[%s\])` .ipv6 }}
{{- /* URLs also take octal and hexadecimal numbers, and fewer than four. */}}
{{- $urlOctet := `(25[0-5]|2[0-4]\d|1\d\d|[1-9]\d?|0+[0-3]?[0-7]{0,2}|0x0*[[:xdigit:]]{0,2})` }}
{{- $urlIpv4 := printf `((%s\.){3}%s|(%s\.){2}(%s|0\w*)|(%s\.)?\w+)\.?` $urlOctet $urlOctet $urlOctet $port $urlOctet }}
{{- $level := `(?i:off|none|error|err|crit|critical|fatal|panic|warn|warning|info|notice|information|debug|trace|\+?0*[0-5])` }}
boolean:
  - { is: '^(true|false)$', advice: write true or false }
number:
  - { is: '^[+-]?\d+$', advice: write a whole number }
percentage:
  - { is: '^\+?\d+\s*%?$', advice: write a whole percentage }
size:
  - { is: '(?i)^\s*{{ $size }}\s*$', advice: write a size such as 20GiB }
rate:
  - is: '(?i)^({{ $size }}|{{ $decimal }}\s*([kmgtpe]i?)?(bits?|bps))\s*(/s)*(/sec)*$'
    advice: write a rate such as 50MB/s or 400Mbit/s
time:
  - { is: '(?i)^\s*(0|(\.\s*\d[\d\s]*{{ $unit }}\s*|{{ $amount }}{{ $unit }}\s*)({{ $amount }}{{ $unit }}\s*)*0?)\s*$', advice: 'write a time such as 30s, 1h30m or 7d' }
  - { if: '[\d\s]M([\d\s]|$)', not: '[A-LN-Z]|M[[:alpha:]]|[[:alpha:]]M', advice: 'M stands for months, so write the units in lower case' }
  - { not: '(?i)\.[\d\s]*n', advice: write whole nanoseconds }
path:
  - { is: '^(~(/[^$]*)?|[^~$][^$]*)$', not: '[[:cntrl:]]', advice: 'write a whole path, without variables' }
address:
  - &address
    is: '^({{ .ipv4 }}|\[({{ .ipv4 }}|{{ .ipv6 }}(%\d+)?)\]):{{ $anyPort }}$'
    advice: write an IP address and a port, such as 127.0.0.1:7420 or [::]:7421
loopback:
  - *address
  - { is: '{{ .loopback }}', advice: write 127.0.0.1 and a port }
hostAndPort:
  - is: '^([[:alnum:].-]+|\[({{ .ipv4 }}|{{ .ipv6 }})\]):\+?{{ $anyPort }}$'
    bytes: 300
    advice: write host:port without a scheme, such as relay.example:7427
  - { not: '^(\[?0\.0\.0\.0\]?|\[[0:]+\]):\d|:0$', advice: write an address and a port that peers can connect to }
network:
  - is: '^(((25[0-5]|2[0-4]\d|[01]?\d?\d)(\.(25[0-5]|2[0-4]\d|[01]?\d?\d)){3})/(3[0-2]|[0-2]?\d)|{{ .ipv6 }}/(12[0-8]|1[01]\d|0?\d?\d))$'
    advice: write a CIDR such as 10.244.0.0/16 or fd00::/56
url:
  - &url
    is: '{{ $scheme }}{{ $host }}(:{{ $anyPort }}?)?([/\\][^?#]*)?\s*$'
    advice: write a URL such as https://registry.example:5000, without a password or a query
  - &urlAddress
    if: '{{ $scheme }}([^/\\:]*\.)?(\d+|0x[[:xdigit:]]*)\.?([:/\\]|\s*$)'
    is: '{{ $scheme }}{{ $urlIpv4 }}([:/\\]|\s*$)'
    advice: write a host name or a valid IP address
urlWithoutPath:
  - *url
  - *urlAddress
  - &noPath { is: '{{ $scheme }}[^/\\]+([/\\]\.{0,2})?\s*$', advice: remove the path }
secureUrl:
  - *url
  - *urlAddress
  - &secure { is: '(?i)^\s*(https:|http:[/\\]*(localhost|127\.[0.]*1|\[::1\])([:/]|$))', advice: 'write https://' }
secureUrlWithoutPath: [*url, *urlAddress, *secure, *noPath]
registry:
  - &registry { is: '^{{ $registry }}$', bytes: 253, advice: 'write only the name of one registry, such as harbor.example or harbor.example:5000' }
registryWithoutAlias:
  - *registry
  - &noAlias { not: '^{{ $hubAlias }}(/|$)', advice: write docker.io for Docker Hub }
registries:
  - &wholeLabels { not: '^[^/]*([^./]\*|\*[^./])', advice: 'a * stands for a whole label of a host name, so list each registry, or write one such as *.corp.example' }
  - is: '^(\*|{{ $registry }}|{{ $wildcard }})$'
    bytes: 253
    advice: write a registry such as harbor.example:5000, or a * that at least two labels follow, such as *.corp.example
repositories:
  - { is: '^{{ $repositories }}$', bytes: 255, advice: 'write a repository in lower case and without a tag, such as team/app or team/*' }
repositoriesWithRegistry:
  - { not: '://', advice: remove the scheme }
  - { is: '^(\*$|(\*|localhost|[^/]*[.:][^/]*)/)', advice: 'write a registry and a repository, such as docker.io/team/app or harbor.example/*' }
  - *wholeLabels
  - *noAlias
  - is: '^(\*|{{ $registry }}|{{ $wildcard }})(/|$)'
    not: '^[^/]{254}'
    advice: begin with a registry such as harbor.example:5000, or a * that at least two labels follow, such as *.corp.example
  - { is: '^(\*|[^/]+/{{ $repositories }})$', not: '/.{256}', advice: 'end with a repository in lower case and without a tag, such as team/app or team/*' }
image:
  - is: '^({{ $model }}.*|((docker|oci)://)?({{ $registry }}/)?{{ $repository }}(:\w[\w.-]{0,127})?(@(sha256:[\da-f]{64}|sha512:[\da-f]{128}))?)$'
    not: '^((docker|oci)://)?([^/.:]*[A-Z][^/.:]*/|.*/[^:@]{256})'
    advice: write an image such as ghcr.io/team/app:1 with its repository in lower case, or a model such as hf://team/model
  - if: '^hf://'
    is: '^hf://((models|datasets|spaces|kernels)/)?{{ $hubName }}(/{{ $hubName }})?(@[^.\s~^:?*\[\\][^\s~^:?*\[\\]*)?/*$'
    not: '\.\.|@/*$'
    advice: write a model such as hf://team/model or hf://datasets/team/data@revision
platform:
  - { is: '^[\w.-]{1,32}(/[\w.-]{1,32}){1,2}$', advice: write a platform such as linux/amd64 or linux/arm/v7 }
pinName:
  - { is: '^[\w.@-]{1,64}$', advice: write up to 64 letters and digits }
pinTargets:
  - { is: '^(seeds$|nodes$|\s*[^=\s][^=]*=)', bytes: 512, advice: select nodes by labels of at most 512 bytes together }
nodeName:
  - { is: '^[\w.-]+$', bytes: 253, advice: 'write up to 253 letters, digits and ._-' }
namespace:
  - { is: '^{{ $dnsLabel }}$', advice: 'write up to 63 lower-case letters, digits and inner hyphens' }
object:
  - { is: '^({{ $dnsLabel }}/)?{{ $dnsLabel }}$', advice: 'write a name of up to 63 lower-case letters, digits and inner hyphens, without dots' }
objectWithNamespace:
  - { is: '^{{ $dnsLabel }}/{{ $dnsLabel }}$', advice: 'write namespace/name in lower-case letters, digits and inner hyphens' }
objectWithDots:
  - { is: '^[a-z\d]+((\.|-+)[a-z\d]+)*$', bytes: 253, advice: write the name of a Kubernetes object }
rbacRole:
  - { is: '^[[:alnum:]][\w.:-]*$', advice: write the name of a role }
taint:
  - { is: '^[\w./-]+$', advice: 'write only the key of the taint, such as example.com/darner' }
quantity:
  - { is: '^(\+?{{ $decimal }}([eE][+-]?\d+)?|-0+)([mkMG]|[KMG]i)?$', advice: write a quantity such as 10m or 32Mi }
username:
  - { is: '^[^:]+$', advice: write a user name without a colon }
helper:
  - { is: '^[\w.-]+$', advice: 'write what follows docker-credential-, such as ecr-login' }
oidcName:
  - { is: '^[^[:cntrl:]]+$', bytes: 256, advice: write 1 to 256 characters }
mirrorRole:
  - { is: '^(mirror|seed)$', advice: write mirror or seed }
routeHost:
  - { is: '^(\*|(\*\.)?{{ $host }})(:\+?0*{{ $port }})?$', not: '.\*|^\*[^.:]|^\*\.[\d.]+(:|$)', advice: 'write a host such as files.example.com, *.example.com or *' }
routePath:
  - { is: '^[/*]', advice: write a path such as /models/* }
routeTarget:
  - { is: '^(swarm|straight|refuse)$', advice: 'write swarm, straight or refuse' }
queryName:
  - { is: '[^*]', advice: write the name of a query parameter }
logFormat:
  - { is: '^(auto|human|json)$', advice: 'write auto, human or json' }
logFilter:
  - if: '^[^\[]*$'
    is: '^([^,=]*(=\s*{{ $level }}?\s*)?(,|$))*$'
    advice: write a filter such as info,darner_mirror=debug
{{- end }}

{{/* What each setting needs besides its type in files/setting-types.json, in YAML. `format` replaces the format of that type,
     and applies to each item of a list. `min` and `max` count seconds and bytes. `items` is the most that a list may have.
     `value` names the chart's value in messages. */}}
{{- define "darner.settingLimits" -}}
node.id: { format: nodeName }
mirror.role: { format: mirrorRole }
mirror.weight: { min: 1, max: 10000 }
mirror.daemon_set: { format: object, value: fullnameOverride or the release's name }
registry.listen: { value: mirror.registryPort }
registry.default_upstream: { format: registry, value: defaultUpstream }
registry.first_byte_timeout: { positive: true }
registry.max_requests: { min: 1, max: 65536 }
registry.logins: { format: registry }
registry.open_in_outage: { format: repositoriesWithRegistry, items: 256, value: openInOutage }
registry.assume_down: { format: registryWithoutAlias, value: assumeDown }
upstream: { value: upstreams }
upstream.name: { format: registries, required: true }
upstream.url: { format: url }
upstream.mirrors: { format: url, items: 4 }
upstream.token_service: { format: url }
upstream.username: { format: username }
upstream.credential_helper: { format: helper }
upstream.max_connections: { min: 1, max: 1024 }
upstream.connect_timeout: { positive: true }
# The reference leaves out this setting, which has no effect.
route: { items: 256 }
route.host: { format: routeHost, required: true }
route.path: { format: routePath }
route.to: { format: routeTarget, required: true }
route.ignore_query: { format: queryName, items: 64 }
pin: { items: 64, value: pins }
pin.name: { format: pinName, required: true }
pin.images: { format: image, items: 256, required: true }
pin.to: { format: pinTargets, value: nodeSelector }
pin.platform: { format: platform }
pin.namespace: { format: objectWithDots }
pin.pull_secrets: { format: objectWithDots, items: 16, value: pullSecrets }
pin.service_account: { format: objectWithDots, value: serviceAccount }
pin.check_every: { min: 1, value: checkEvery }
proxy.listen: { format: loopback }
models.listen: { value: models.port }
pods.listen: { value: pods.port }
pods.networks: { format: network, value: pods.networks }
relay.listen: { value: relay.enabled }
relay.address: { format: hostAndPort, value: relay.address }
pieces.listen: { value: mirror.piecesPort }
pieces.advertise: { format: hostAndPort }
pieces.upload_slots: { min: 1, max: 1024 }
scheduler.listen: { value: withoutServers.schedulerPort }
scheduler.advertise: { format: hostAndPort }
scheduler.addresses: { format: urlWithoutPath }
manager.address: { format: urlWithoutPath }
manager.certificate_lifetime: { min: 10 }
manager.join_tokens_secret: { format: object, value: identity.tokensSecret }
manager.retired_tokens_secret: { format: object }
manager.retired_tokens_secret: { format: object, value: fullnameOverride or the release's name }
oidc.issuer: { format: secureUrl }
oidc.client_id: { format: oidcName }
oidc.public_url: { format: secureUrlWithoutPath }
oidc.scopes: { format: oidcName, items: 64 }
oidc.name_claim: { format: oidcName }
oidc.groups_claim: { format: oidcName }
oidc.admin_groups: { format: oidcName, items: 64 }
oidc.operator_groups: { format: oidcName, items: 64 }
oidc.viewer_groups: { format: oidcName, items: 64 }
kubernetes.node: { format: nodeName }
kubernetes.mirror_daemon_set: { format: object, value: fullnameOverride or the release's name }
kubernetes.seed_stateful_set: { format: object, value: fullnameOverride or the release's name }
kubernetes.scheduler_deployment: { format: object, value: fullnameOverride or the release's name }
kubernetes.ca_config_map: { format: object, value: fullnameOverride or the release's name }
kubernetes.mirror_image: { format: image, value: image }
kubernetes.unpack_namespaces: { format: namespace, value: unpack.namespaces }
kubernetes.rollouts_account: { format: objectWithNamespace }
kubernetes.rollouts_role: { format: rbacRole }
kubernetes.unpack_role: { format: rbacRole }
kubernetes.pod_labels: { value: unpackPods.labels }
kubernetes.pod_cpu: { format: quantity, value: unpackPods.resources.cpu }
kubernetes.pod_memory: { format: quantity, value: unpackPods.resources.memory }
kubernetes.startup_taint: { format: taint, value: startupTaint.key }
kubernetes.startup_timeout: { positive: true, value: startupTaint.timeout }
kubernetes.mirror_admin_port: { min: 1, max: 65535, value: mirror.adminPort }
gossip.join: { format: hostAndPort }
gossip.kubernetes_service: { format: object }
gossip.kubernetes_api: { format: urlWithoutPath }
store.capacity: { positive: true, value: ROLE.capacity }
store.keep_free: { format: percentage, max: 90, value: ROLE.keepFree }
store.scrub_share: { min: 1, max: 100 }
limits.upload: { positive: true }
limits.download: { positive: true }
limits.upstream: { positive: true }
admin.listen: { value: mirror.adminPort }
identity.insecure: { value: identity.insecure }
identity.cluster_key_file: { value: withoutServers.keySecret }
identity.cluster_key_secret: { format: object }
log.filter: { format: logFilter }
log.format: { format: logFormat }
{{- end }}
