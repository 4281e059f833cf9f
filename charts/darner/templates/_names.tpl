{{/* Names and labels that several templates share. */}}

{{- define "darner.name" -}}
{{- $chart := .Values.nameOverride | default "darner" -}}
{{- $name := contains $chart .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $chart) -}}
{{ .Values.fullnameOverride | default $name | trunc 40 | trimSuffix "-" }}
{{- end }}

{{/* The roles that there are, as a list in JSON. */}}
{{- define "darner.roles" -}}
{{- $roles := .Values.withoutServers.enabled | ternary (list "mirror") (list "manager" "scheduler" "seed" "mirror") -}}
{{- if not (int (include "darner.seeds" .)) }}{{ $roles = without $roles "seed" }}{{ end -}}
{{- if or (.Values.startupTaint).enabled (include "darner.followsRollouts" (list . "controller")) -}}
{{- $_ := required "the values lack the chart's newer defaults: upgrade with --reset-then-reuse-values" .Values.controller -}}
{{- $roles = append $roles "controller" -}}
{{- end -}}
{{ toJson $roles }}
{{- end }}

{{/* Not empty if mirrors and seeds find each other by gossip while no scheduler is up. */}}
{{- define "darner.gossips" -}}
{{- $wanted := (.Values.gossip).enabled -}}
{{- if or .Values.withoutServers.enabled (kindIs "bool" $wanted | ternary $wanted (not (int (include "darner.seeds" .)))) }}true{{ end -}}
{{- end }}

{{/* Not empty for the role that follows rollouts. Call with (list . "role"). */}}
{{- define "darner.followsRollouts" -}}
{{- $values := (index . 0).Values -}}
{{- if and ($values.rollouts).enabled (eq (index . 1) ($values.withoutServers.enabled | ternary "controller" "manager")) }}true{{ end -}}
{{- end }}

{{/* The namespaces in which jobs may unpack, as a list in JSON. */}}
{{- define "darner.unpackNamespaces" -}}
{{- if (.Values.unpack).enabled }}{{ prepend (.Values.unpack.namespaces | default list) .Release.Namespace | uniq | toJson }}{{ else }}[]{{ end -}}
{{- end }}

{{/* The name of a role's objects outside the release's namespace. Call with (list . "role"). */}}
{{- define "darner.globalName" -}}
{{ (index . 0).Release.Namespace }}-{{ include "darner.name" (index . 0) }}-{{ index . 1 }}
{{- end }}

{{/* An image, with global.imageRegistry in place of its own registry. Call with (list . "image"). */}}
{{- define "darner.inRegistry" -}}
{{- $registry := ((index . 0).Values.global).imageRegistry | default "" | trimSuffix "/" -}}
{{- $image := index . 1 -}}
{{- if and $registry (not (hasPrefix (print $registry "/") $image)) -}}
{{ $registry }}/{{ regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" $image "" }}
{{- else -}}
{{ $image }}
{{- end -}}
{{- end }}

{{- define "darner.image" -}}
{{ include "darner.inRegistry" (list . (include "darner.selectedImage" .)) }}
{{- end }}

{{- define "darner.selectedImage" -}}
{{- $image := .Values.image }}
{{- $pushed := index .Chart.Annotations "darner/image" }}
{{- $tag := $image.tag }}
{{- if kindIs "float64" $tag }}{{ $tag = int64 $tag }}{{ end }}
{{- if $image.digest }}
{{- $image.repository }}@{{ $image.digest }}
{{- else if and (not $tag) (hasPrefix (print $image.repository "@") $pushed) }}
{{- $pushed }}
{{- else }}
{{- $image.repository }}:{{ $tag | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* Call with (list . "role"). */}}
{{- define "darner.selector" -}}
app.kubernetes.io/name: {{ (index . 0).Values.nameOverride | default "darner" | quote }}
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* Flux appends +DIGEST to the chart's version, and a label cannot contain a plus sign. */}}
{{- define "darner.labels" -}}
{{ include "darner.selector" . }}
app.kubernetes.io/version: {{ (index . 0).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (index . 0).Release.Service }}
helm.sh/chart: darner-{{ (index . 0).Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The labels and annotations of an object. Call with (list . "role"), and its own ones in a dict as a third item. */}}
{{- define "darner.metadata" -}}
{{- $values := (index . 0).Values -}}
{{- $own := index (append . dict) 2 -}}
labels: {{- merge (include "darner.labels" . | fromYaml) ($own.labels | default dict) ($values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge dict ($own.annotations | default dict) ($values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The service account of a role. Call with (list . "role"). */}}
{{- define "darner.account" -}}
{{- $root := index . 0 -}}
{{- $own := (index $root.Values (index . 1)).serviceAccount | default dict -}}
{{ $own.name | default (printf "%s-%s" (include "darner.name" $root) (index . 1)) }}
{{- end }}

{{/* Not empty if the manager issues certificates to pods that show their service account tokens. */}}
{{- define "darner.joinsWithPodTokens" -}}
{{- if not (or .Values.identity.insecure .Values.withoutServers.enabled) }}true{{ end -}}
{{- end }}

{{/* The Secret with standing join tokens, or with the key of a cluster without a manager. */}}
{{- define "darner.identitySecret" -}}
{{- if .Values.withoutServers.enabled -}}
{{ .Values.withoutServers.keySecret | default (printf "%s-cluster-key" (include "darner.name" .)) }}
{{- else -}}
{{ .Values.identity.tokensSecret | default (printf "%s-tokens" (include "darner.name" .)) }}
{{- end -}}
{{- end }}

{{/* The Secret that a role makes where it is missing, and reads from the Kubernetes API. Call with (list . "role"). */}}
{{- define "darner.makesSecret" -}}
{{- $root := index . 0 -}}
{{- if not $root.Values.identity.insecure -}}
{{- if or (and (eq (index . 1) "manager") $root.Values.identity.tokensSecret) (and (eq (index . 1) "mirror") $root.Values.withoutServers.enabled (not $root.Values.withoutServers.keySecret)) -}}
{{ include "darner.identitySecret" $root }}
{{- end -}}
{{- end -}}
{{- end }}

{{/* What a role may do with the Kubernetes API: rules in JSON, empty if it does not ask it. Call with (list . "role"). */}}
{{- define "darner.rights" -}}
{{- $alone := (index . 0).Values.withoutServers -}}
{{- $rules := list -}}
{{- with include "darner.makesSecret" . -}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" (list .) "verbs" (list "get" "patch")) -}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create")) -}}
{{- end -}}
{{- if and (include "darner.joinsWithPodTokens" (index . 0)) (ne (index . 1) "controller") -}}
{{- $verbs := eq (index . 1) "manager" | ternary (list "get" "patch") (list "get") -}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list (printf "%s-ca" (include "darner.name" (index . 0)))) "verbs" $verbs) -}}
{{- if and (eq (index . 1) "manager") (not (include "darner.makesSecret" .)) -}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" (list (include "darner.identitySecret" (index . 0))) "verbs" $verbs) -}}
{{- end -}}
{{- end -}}
{{- if and (has (index . 1) (list "mirror" "seed")) (include "darner.gossips" (index . 0)) $alone.endpointSlices -}}
{{- $rules = append $rules (dict "apiGroups" (list "discovery.k8s.io") "resources" (list "endpointslices") "verbs" (list "list")) -}}
{{- end -}}
{{- if and (eq (index . 1) "mirror") (not (index . 0).Values.mirror.keepData) -}}
{{- $name := printf "%s-mirror" (include "darner.name" (index . 0)) -}}
{{- $rules = append $rules (dict "apiGroups" (list "apps") "resources" (list "daemonsets") "resourceNames" (list $name) "verbs" (list "get" "watch")) -}}
{{- end -}}
{{- if eq (index . 1) "manager" -}}
{{- $name := include "darner.name" (index . 0) -}}
{{- range $resource, $role := dict "daemonsets" "mirror" "statefulsets" "seed" -}}
{{- $rules = append $rules (dict "apiGroups" (list "apps") "resources" (list $resource) "resourceNames" (list (print $name "-" $role)) "verbs" (list "get")) -}}
{{- end -}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "get" "list" "watch")) -}}
{{- end -}}
{{ with $rules }}{{ toJson . }}{{ end }}
{{- end }}

{{/* Not empty for the role that creates pods for rollouts, jobs or pins. Call with (list . "role"). */}}
{{- define "darner.unpacks" -}}
{{- if or (include "darner.followsRollouts" .) (and ((index . 0).Values.unpack).enabled (eq (index . 1) "manager")) }}true{{ end -}}
{{- end }}

{{/* The rules of the role that lets Darner have kubelets pull; policies.yaml narrows them. The role owns the pods, so Darner
     reads its uid. Call with (list . "resource" "name"). */}}
{{- define "darner.unpackRights" -}}
- { apiGroups: [""], resources: [pods], verbs: [create, delete] }
- { apiGroups: [rbac.authorization.k8s.io], resources: [{{ index . 1 }}], resourceNames: [{{ index . 2 }}], verbs: [get] }
{{- end }}

{{/* What a role may do in the whole cluster: rules in YAML, or nothing. Call with (list . "role"). */}}
{{- define "darner.clusterRights" -}}
{{- $values := (index . 0).Values -}}
{{- $role := index . 1 -}}
{{- $labels := ($values.nodeLabels).enabled -}}
{{- $checksRuntime := and (eq $role "mirror") (include "darner.watchesContainerd" (index . 0)) -}}
{{- $follows := include "darner.followsRollouts" . -}}
{{- $untaints := and (eq $role "controller") ($values.startupTaint).enabled -}}
{{- if or $checksRuntime (and $labels (has $role (list "mirror" "seed"))) }}
- { apiGroups: [""], resources: [nodes], verbs: [get] }
{{- end }}
{{- if or $follows $untaints (and (eq $role "manager") (or $labels ($values.unpack).enabled)) }}
- { apiGroups: [""], resources: [nodes], verbs: [list, watch{{ if $untaints }}, get, patch{{ end }}] }
{{- end }}
{{- $reports := or $checksRuntime (and $labels (eq $role "mirror")) $follows $untaints }}
{{- if and $reports (not (include "darner.isRestricted" (index . 0))) }}
- { apiGroups: [""], resources: [events], verbs: [create] }
{{- end }}
{{- if and (eq $role "manager") (include "darner.joinsWithPodTokens" (index . 0)) }}
- { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
{{- end }}
{{- if and (eq $role "manager") (include "darner.chosen" (list (index . 0) "pullEvents")) }}
- { apiGroups: [""], resources: [events], verbs: [watch] }
{{- end }}
{{- if $follows }}
- { apiGroups: [""], resources: [namespaces], verbs: [list, watch] }
- { apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [list, watch] }
{{- end }}
{{- if include "darner.unpacks" . }}
- { apiGroups: [""], resources: [pods, resourcequotas], verbs: [list, watch] }
- { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch] }
{{- end }}
{{- end }}
