{{/* The config file of a role. What differs between pods comes from their environment. darner.readFile needs each value on
     one line, in a form that is also JSON. Call with (list . "role"). */}}
{{- define "darner.settings" -}}
{{- $root := index . 0 -}}
{{- $role := index . 1 -}}
{{- $values := index $root.Values $role -}}
{{- $alone := $root.Values.withoutServers -}}
{{- $name := include "darner.name" $root -}}
data_dir = "/var/lib/darner"
{{- if ne $role "controller" }}

[identity]
{{- if $root.Values.identity.insecure }}
insecure = true
{{- else if $alone.enabled }}
{{- if $alone.keySecret }}
cluster_key_file = "/etc/darner-identity/cluster.key"
{{- else }}
cluster_key_secret = {{ include "darner.identitySecret" $root | quote }}
{{- end }}
{{- else if ne $role "manager" }}
pod_token_file = "/etc/darner-identity/token"

[kubernetes]
ca_config_map = "{{ $name }}-ca"
{{- end }}
{{- if not $alone.enabled }}

[manager]
{{- if eq $role "manager" }}
listen = "[::]:7423"
{{- if and ($root.Values.hosts).enabled $root.Values.hosts.address }}
address = "{{ ternary "http" "https" $root.Values.identity.insecure }}://{{ $root.Values.hosts.address }}"
{{- end }}
{{- if not $root.Values.identity.insecure }}
{{ $root.Values.identity.tokensSecret | empty | ternary "retired" "join" }}_tokens_secret = {{ include "darner.identitySecret" $root | quote }}
{{- end }}
{{- if ($root.Values.console).tlsSecret }}
api_listen = "[::]:7424"
api_certificate = "/etc/darner-console/tls.crt"
api_key = "/etc/darner-console/tls.key"
{{- else }}
# It speaks plain text: reach it with `kubectl port-forward`.
api_listen = "127.0.0.1:7424"
{{- end }}
{{- else }}
address = "{{ ternary "http" "https" $root.Values.identity.insecure }}://{{ $name }}-manager.{{ $root.Release.Namespace }}.svc:7423"
{{- end }}
{{- end }}
{{- if eq $role "scheduler" }}

[scheduler]
listen = "[::]:7422"
{{- else if and (ne $role "manager") (include "darner.gossips" $root) }}

[scheduler]
listen = "[::]:{{ eq $role "mirror" | ternary $alone.schedulerPort 7422 }}"

[gossip]
enabled = true
{{- if $alone.endpointSlices }}
kubernetes_service = "{{ $root.Release.Namespace }}/{{ $name }}-mirrors"
{{- else }}
join = ["{{ $name }}-mirrors.{{ $root.Release.Namespace }}.svc:{{ $root.Values.mirror.piecesPort }}"]
{{- end }}
{{- end }}
{{- end }}
{{- if has $role (list "manager" "controller") }}

[kubernetes]
follow_rollouts = {{ include "darner.followsRollouts" . | default "false" }}
mirror_admin_port = {{ $root.Values.mirror.adminPort }}
{{- if ($root.Values.startupTaint).enabled }}
startup_taint = {{ $root.Values.startupTaint.key | quote }}
{{- if eq $role "controller" }}
startup_timeout = {{ $root.Values.startupTaint.timeout | quote }}
{{- end }}
{{- end }}
{{- if include "darner.followsRollouts" . }}
rollouts_role = "{{ include "darner.globalName" (list $root "rollouts") }}"
rollouts_account = "{{ $root.Release.Namespace }}/{{ $name }}-unpack"
{{- end }}
{{- if include "darner.unpacks" . }}
watch_all_namespaces = true
{{- range $key, $value := ($root.Values.unpackPods).labels }}
pod_labels.{{ quote $key }} = {{ quote $value }}
{{- end }}
{{- range $key, $value := ($root.Values.unpackPods).resources }}
pod_{{ $key }} = {{ quote $value }}
{{- end }}
{{- end }}
{{- if eq $role "manager" }}
node_labels = {{ ($root.Values.nodeLabels).enabled | default false }}
{{- if include "darner.chosen" (list $root "pullEvents") }}
pull_events = true
{{- end }}
mirror_daemon_set = "{{ $name }}-mirror"
seed_stateful_set = "{{ $name }}-seed"
{{- if include "darner.joinsWithPodTokens" $root }}
scheduler_deployment = "{{ $name }}-scheduler"
ca_config_map = "{{ $name }}-ca"
{{- end }}
{{- if ne $root.Values.image.pullPolicy "Never" }}
mirror_image = {{ include "darner.image" $root | quote }}
{{- end }}
unpack_namespaces = {{ include "darner.unpackNamespaces" $root }}
{{- if ($root.Values.unpack).enabled }}
unpack_role = "{{ include "darner.globalName" (list $root "unpack") }}"
{{- end }}
{{- include "darner.pins" $root }}
{{- end }}
{{- end }}
{{- if ne $role "mirror" }}

[admin]
listen = "[::]:{{ get (dict "controller" 7433 "manager" 7432 "scheduler" 7431 "seed" 7430) $role }}"
{{- end }}
{{- if has $role (list "seed" "mirror") }}

[mirror]
role = {{ $role | quote }}
{{- if and (eq $role "mirror") (not $root.Values.mirror.keepData) }}
daemon_set = "{{ include "darner.name" $root }}-mirror"
{{- end }}

[pieces]
listen = "[::]:{{ ternary $root.Values.mirror.piecesPort 7421 (eq $role "mirror") }}"

{{ include "darner.store" . }}
{{- if and (eq $role "mirror") $root.Values.mirror.containerd.root }}
runtime_content = "/host/containerd/content"
{{- end }}
{{- if and (eq $role "mirror") (include "darner.watchesContainerd" $root) }}

[runtimes]
host_root = "/run/darner-node/root"
{{- end }}
{{- if include "darner.relayKey" . }}

[relay]
key_file = "/etc/darner-upstreams/relay.key"
{{- if $root.Values.relay.enabled }}
listen = "[::]:7427"
{{- end }}
{{- with $root.Values.relay.address }}
address = {{ quote . }}
{{- end }}
{{- end }}

{{ include "darner.upstreams" $root }}
{{- end }}
{{- end }}

{{/* A role's `settings` by their dotted names, in JSON: each is a text for --set, or null. A nested key overrides a dotted
     one, since `helm --set` makes nested keys and must override a file of values. */}}
{{- define "darner.dottedSettings" -}}
{{- $dotted := dict -}}
{{- range $key := keys (. | default dict) | sortAlpha | reverse -}}
{{- $value := index $ $key -}}
{{- if kindIs "map" $value -}}
{{- range $rest, $text := include "darner.dottedSettings" $value | fromJson -}}
{{- $_ := set $dotted (print $key "." $rest) $text -}}
{{- end -}}
{{- else if kindIs "slice" $value -}}
{{- /* Darner's lists hold only texts, but Helm reads an item such as 1001 as a number. */ -}}
{{- $texts := list -}}
{{- range $value }}{{ $texts = append $texts (kindIs "string" . | ternary . (toJson .)) }}{{ end -}}
{{- $_ := set $dotted $key (toJson $texts) -}}
{{- else -}}
{{- $_ := set $dotted $key (has (kindOf $value) (list "string" "invalid") | ternary $value (toJson $value)) -}}
{{- end -}}
{{- end -}}
{{ toJson $dotted }}
{{- end }}

{{/* A role's `files` by the dotted names of their settings, in JSON. Here too a nested key overrides a dotted one. */}}
{{- define "darner.dottedFiles" -}}
{{- $files := dict -}}
{{- range $path, $text := include "darner.dottedSettings" . | fromJson -}}
{{- $field := splitList "." $path | last -}}
{{- $_ := merge $files (dict (trimSuffix (print "." $field) $path) (dict $field $text)) -}}
{{- end -}}
{{ toJson $files }}
{{- end }}

{{- define "darner.pins" -}}
{{- range .Values.pins }}
{{- if and .unpack (not (has (.namespace | default $.Release.Namespace) (include "darner.unpackNamespaces" $ | fromJsonArray))) }}
{{- fail (printf "the pin %s cannot unpack: set unpack.enabled, and list its namespace in unpack.namespaces" .name) }}
{{- end }}

[[pin]]
{{- range $key, $value := omit . "nodeSelector" }}
{{ snakecase $key }} = {{ toJson $value }}
{{- end }}
{{- with .nodeSelector }}
{{- $labels := list }}
{{- range $key, $value := . }}{{ $labels = append $labels (printf "%s=%s" $key $value) }}{{ end }}
to = {{ join "," $labels | toJson }}
{{- end }}
{{- end }}
{{- end }}

{{/* [store]. Call with (list . "role"). */}}
{{- define "darner.store" -}}
{{- $values := index (index . 0).Values (index . 1) -}}
[store]
{{- if not (kindIs "invalid" $values.keepFree) }}
keep_free = {{ $values.keepFree | toString | trimSuffix "%" | trim | int }}
{{- end }}
capacity = {{ include "darner.capacity" . | quote }}
{{- end }}

{{/* The bytes in a valid size. */}}
{{- define "darner.bytes" -}}
{{- $units := dict "k" 1e3 "m" 1e6 "g" 1e9 "t" 1e12 "p" 1e15 "e" 1e18 "ki" 0x1p10 "mi" 0x1p20 "gi" 0x1p30 "ti" 0x1p40 "pi" 0x1p50 "ei" 0x1p60 -}}
{{ mulf (regexFind "[0-9.]+" .) (lower . | regexFind "[kmgtpe]i?" | get $units | default 1) | minf 9e18 | int64 }}
{{- end }}

{{/* Registries. Passwords and certificates are files: see darner.upstreamFiles. */}}
{{- define "darner.upstreams" -}}
[registry]
default_upstream = {{ .Values.defaultUpstream | quote }}
{{- if eq (toString .Values.unnamedRegistries) "false" }}
unnamed_registries = false
{{- end }}
{{- with .Values.openInOutage }}
open_in_outage = {{ toJson . }}
{{- end }}
{{- with .Values.assumeDown }}
assume_down = {{ toJson . }}
{{- end }}
{{- if .Values.tagsOnlyFromSeeds }}
tags_only_from_seeds = true
{{- end }}
{{- range $index, $upstream := .Values.upstreams }}

[[upstream]]
{{- range $key, $value := omit . "ca" "credentials" "password" }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- if .ca }}
ca_file = "/etc/darner-upstreams/{{ $index }}/ca.pem"
{{- end }}
{{- if .credentials }}
credentials_file = "/etc/darner-upstreams/{{ $index }}/credentials.json"
{{- end }}
{{- if .password }}
password_file = "/etc/darner-upstreams/{{ $index }}/password"
{{- end }}
{{- end }}
{{- end }}

{{/* The sources of the volume with what darner.upstreams names; empty where it names nothing. */}}
{{- define "darner.upstreamFiles" -}}
{{- range $index, $upstream := .Values.upstreams }}
{{- with .password }}
- secret: { name: {{ .secret | quote }}, items: [{ key: {{ .key | quote }}, path: "{{ $index }}/password" }] }
{{- end }}
{{- with .credentials }}
- secret: { name: {{ .secret | quote }}, items: [{ key: {{ .key | quote }}, path: "{{ $index }}/credentials.json" }] }
{{- end }}
{{- with .ca }}
- configMap: { name: {{ .configMap | quote }}, items: [{ key: {{ .key | quote }}, path: "{{ $index }}/ca.pem" }] }
{{- end }}
{{- end }}
{{- end }}

{{/* One more source of that volume, for a relay and for the nodes of a site. Call with (list . "role"). */}}
{{- define "darner.relayKey" -}}
{{- $role := index . 1 -}}
{{- with (index . 0).Values.relay }}
{{- if or .address (and .enabled (eq $role "seed")) }}
- secret:
    name: {{ .keySecret | required "relay.keySecret must name a Secret with relay.key: see docs/how-to/edge-sites.md" | quote }}
    items: [{ key: relay.key, path: relay.key }]
{{- end }}
{{- end }}
{{- end }}
