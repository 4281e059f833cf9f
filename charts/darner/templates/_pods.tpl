{{/* What the pods of all roles have in common. Call each with (list . "role"). */}}

{{- define "darner.podMetadata" -}}
{{- $root := index . 0 -}}
{{- $values := index $root.Values (index . 1) -}}
{{- /* Nothing that changes with the chart alone: that would restart every pod. */ -}}
{{- $annotations := dict "checksum/settings" (include "darner.settings" . | sha256sum) -}}
{{- if and $values.persistence (not $values.persistence.temporary) (eq (include "darner.storage" .) "temporary") -}}
{{- $_ := set $annotations "darner/storage" "temporary" -}}
{{- end -}}
labels: {{- merge (include "darner.selector" . | fromYaml) ($values.podLabels | default dict) ($root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
annotations: {{- merge $annotations ($values.podAnnotations | default dict) ($root.Values.commonAnnotations | default dict) | toYaml | nindent 2 }}
{{- end }}

{{- define "darner.podSecurity" -}}
{{- $default := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" -}}
{{- if and (index . 0).Values.platformAssignsUsers (ne (index . 1) "mirror") -}}
{{- $default = omit $default "runAsUser" "runAsGroup" "fsGroup" -}}
{{- end -}}
{{- $own := (index (index . 0).Values (index . 1)).podSecurityContext | default dict -}}
{{- /* SELinux lets the usual type of containers write to no host path. Nodes without SELinux ignore this. */ -}}
{{- if and (eq (index . 1) "mirror") (not (hasKey $own "seLinuxOptions")) -}}
{{- $_ := set $default "seLinuxOptions" (dict "type" "spc_t") -}}
{{- end -}}
{{ mergeOverwrite $default $own | toYaml }}
{{- end }}

{{- define "darner.podSpec" -}}
{{- $root := index . 0 -}}
{{- $values := index $root.Values (index . 1) -}}
serviceAccountName: {{ include "darner.account" . }}
automountServiceAccountToken: {{ or (include "darner.clusterRights" .) (include "darner.rights" .) | empty | not }}
# Their names begin with DARNER_, as settings do.
enableServiceLinks: false
securityContext: {{- include "darner.podSecurity" . | nindent 2 }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{- include "darner.keyedList" (list $root . "darner.pullSecrets") | nindent 2 }}
{{- end }}
{{- with $values.priorityClassName | default (include "darner.ownPriorityClass" .) }}
priorityClassName: {{ . }}
{{- end }}
{{- include "darner.placement" . }}
{{- with pick $values "dnsConfig" }}
{{ toYaml . }}
{{- end }}
{{- with $values.hostAliases }}
hostAliases: {{- include "darner.keyedList" (list $root . "darner.hostAliases") | nindent 2 }}
{{- end }}
{{- $overNodes := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
{{- $ownPods := dict "matchLabels" (include "darner.selector" . | fromYaml) }}
{{- with $values.topologySpreadConstraints | default (has (index . 1) (list "seed" "controller") | ternary (list $overNodes) list) }}
topologySpreadConstraints:
  {{- range . }}
  - {{ set (deepCopy .) "labelSelector" (dig "labelSelector" $ownPods .) | toJson }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The nodes on which a role's pods may run. */}}
{{- define "darner.placement" -}}
{{- $root := index . 0 -}}
{{- $values := index $root.Values (index . 1) -}}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- $tolerations := $values.tolerations | default list }}
{{- if ($root.Values.startupTaint).enabled }}
{{- /* Where all nodes are new, mirrors would wait for servers that wait for mirrors. */}}
{{- $tolerations = append $tolerations (dict "key" $root.Values.startupTaint.key "operator" "Exists") }}
{{- end }}
{{- with $tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if eq (index . 1) "mirror" }}
affinity: {{- include "darner.mirrorAffinity" $root | nindent 2 }}
{{- else if $values.affinity }}
affinity: {{- toYaml $values.affinity | nindent 2 }}
{{- end }}
{{- end }}

{{/* The container of a role's process, but for its environment and ports. */}}
{{- define "darner.container" -}}
{{- $root := index . 0 -}}
{{- $role := index . 1 -}}
{{- $values := index $root.Values $role -}}
name: {{ $role }}
image: {{ include "darner.image" $root | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
args:
  - {{ eq $role "seed" | ternary "mirror" $role }}
  - --config
  - /etc/darner/{{ $role }}.toml
  {{- range $setting, $text := include "darner.dottedSettings" $values.settings | fromJson }}
  {{- if kindIs "string" $text }}
  - {{ printf "--set=%s=%s" $setting $text | toJson }}
  {{- end }}
  {{- end }}
  {{- range $setting, $_ := include "darner.dottedFiles" $values.files | fromJson }}
  - --set={{ $setting }}=/etc/darner-files/{{ $setting }}
  {{- end }}
readinessProbe:
  httpGet: { path: /readyz, port: metrics }
  {{- /* A new node waits for its mirror. A startup probe would add a round; the liveness probe leaves time for a start. */}}
  periodSeconds: {{ eq $role "mirror" | ternary 1 5 }}
  failureThreshold: {{ eq $role "mirror" | ternary 15 3 }}
livenessProbe:
  httpGet: { path: /healthz, port: metrics }
  periodSeconds: 20
  failureThreshold: 6
resources: {{- toYaml $values.resources | nindent 2 }}
securityContext: {{- include "darner.roleSecurity" . | nindent 2 }}
{{- with $values.envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - { name: data, mountPath: /var/lib/darner }
  {{- range include "darner.volumes" . | fromYamlArray }}
  {{- if hasPrefix "darner" .name }}
  - { name: {{ .name }}, mountPath: /etc/{{ .name }}, readOnly: true }
  {{- end }}
  {{- end }}
  {{- if and (eq $role "mirror") $values.containerd.configure }}
  - { name: node-authorities, mountPath: /run/darner-node, readOnly: true }
  - { name: mirror-ca, mountPath: /run/darner-ca }
  {{- end }}
  {{- if and (eq $role "mirror") (include "darner.mountsNodeEtc" $root) }}
  - { name: node-dns, mountPath: /run/darner-dns/resolv.conf, readOnly: true }
  {{- end }}
  {{- if and (eq $role "mirror") (include "darner.followsTrustStore" $root) }}
  - { name: node-trust-store, mountPath: /run/darner-trust-store, readOnly: true }
  {{- end }}
  {{- if and (eq $role "mirror") $values.containerd.root }}
  - { name: chosen-containerd, mountPath: /host/containerd }
  {{- range $short, $_ := include "darner.containerdRoots" $root | fromYaml }}
  - { name: {{ $short }}-content, mountPath: /host/containerd/{{ $short }}/content, readOnly: true }
  {{- end }}
  {{- end }}
  {{- if and (eq $role "mirror") (include "darner.fastUnpacks" $root) }}
  - { name: fast-unpack, mountPath: /run/darner-fast-unpack, readOnly: true }
  {{- end }}
  {{- with $values.volumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "darner.roleSecurity" -}}
{{- $own := (index (index . 0).Values (index . 1)).securityContext | default dict -}}
{{ mergeOverwrite (include "darner.containerSecurity" . | fromYaml) $own | toYaml }}
{{- end }}

{{- define "darner.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: ["ALL"] }
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{/* The volumes of a role's pods, but for `data`. Those named darner… are mounted in /etc under their names. */}}
{{- define "darner.volumes" -}}
{{- $root := index . 0 -}}
{{- $role := index . 1 -}}
{{- $values := index $root.Values $role -}}
{{- $alone := $root.Values.withoutServers -}}
- name: darner
  configMap: { name: {{ include "darner.name" $root }}-settings }
{{- if and (include "darner.joinsWithPodTokens" $root) (not (has $role (list "controller" "manager"))) }}
- name: darner-identity
  projected:
    sources:
      - serviceAccountToken: { audience: darner, expirationSeconds: 3600, path: token }
{{- else if and (eq $role "mirror") (not $root.Values.identity.insecure) $alone.keySecret }}
- name: darner-identity
  secret:
    secretName: {{ quote $alone.keySecret }}
    items: [{ key: cluster.key, path: cluster.key }]
{{- end }}
{{- if has $role (list "seed" "mirror") }}
# An operator creates this ConfigMap in an outage: docs/how-to/outages.md.
- name: darner-outage
  configMap: { name: {{ include "darner.name" $root }}-outage, optional: true }
{{- with print (include "darner.upstreamFiles" $root) (include "darner.relayKey" (list $root $role)) | trim }}
- name: darner-upstreams
  projected:
    sources: {{- . | nindent 6 }}
{{- end }}
{{- end }}
{{- if and (eq $role "manager") ($root.Values.console).tlsSecret }}
- name: darner-console
  secret: { secretName: {{ $root.Values.console.tlsSecret | quote }} }
{{- end }}
{{- with include "darner.dottedFiles" $values.files | fromJson }}
- name: darner-files
  projected:
    sources:
      {{- range $setting, $file := . }}
      - secret: { name: {{ $file.secret | quote }}, items: [{ key: {{ $file.key | quote }}, path: {{ $setting }} }] }
      {{- end }}
{{- end }}
{{- with $values.volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The `env` of a role's process. */}}
{{- define "darner.environment" -}}
{{- $all := include "darner.roleVariables" . | fromYamlArray -}}
{{ include "darner.keyedList" (list (index . 0) $all "darner.uniqueVariables") }}
{{- end }}

{{/* All variables of a role, in YAML. A name may occur twice. */}}
{{- define "darner.roleVariables" -}}
{{ if ne (index . 1) "controller" }}{{ include (printf "darner.%sVariables" (index . 1)) (index . 0) }}{{ end }}
{{ include "darner.commonVariables" . }}
{{ end }}

{{/* What each process is told of its node, and then the values' own variables. */}}
{{- define "darner.commonVariables" -}}
{{- $values := index (index . 0).Values (index . 1) -}}
{{- if and ((index . 0).Values.nodeLabels).enabled (has (index . 1) (list "mirror" "seed")) -}}
- { name: DARNER_KUBERNETES__NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
{{ end -}}
# Kubernetes gives pods these labels of their node from 1.35 on; before, they are empty.
- { name: DARNER_NODE__LABELS__ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
- { name: DARNER_NODE__LABELS__REGION, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/region']" } } }
{{- if has (index . 1) (list "mirror" "seed") }}
{{- include "darner.proxy" . }}
{{- end }}
{{- with $values.env }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The variables for the value `proxy`, except those that the role's own `env` has. */}}
{{- define "darner.proxy" -}}
{{- $proxy := (index . 0).Values.proxy | default dict -}}
{{- $variables := dict "HTTPS_PROXY" $proxy.https "HTTP_PROXY" $proxy.http "NO_PROXY" (join "," $proxy.noProxy) -}}
{{- range (index (index . 0).Values (index . 1)).env }}{{ $_ := unset $variables (upper .name) }}{{ end -}}
{{- range $name, $value := $variables }}
{{- if kindIs "map" $value }}
- { name: {{ $name }}, valueFrom: { secretKeyRef: { name: {{ quote $value.secret }}, key: {{ quote $value.key }} } } }
{{- else if $value }}
- { name: {{ $name }}, value: {{ quote $value }} }
{{- end }}
{{- end }}
{{- end }}

{{/* A step that writes to the node, whose directories are root's. Call with . and the capabilities that it needs. */}}
{{- define "darner.hostContainer" -}}
{{- $root := index . 0 -}}
image: {{ include "darner.image" $root | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
resources: {{- toYaml $root.Values.mirror.setupResources | nindent 2 }}
securityContext:
  runAsUser: 0
  runAsGroup: 0
  runAsNonRoot: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
    {{- with rest . }}
    add: {{ toJson . }}
    {{- end }}
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{/* Not empty if mirrors mount their node's CA bundle. That needs /run/darner-mounts, which a policy for host paths may forbid
where the chart does not look for containerd's directory. */}}
{{- define "darner.followsTrustStore" -}}
{{- with .Values.mirror }}
{{- if and .nodeTrustStore .containerd.configure (eq (include "darner.certsDir" $) "auto") }}true{{ end }}
{{- end }}
{{- end }}
