{{/* What server-side apply needs, which Helm 4 uses. It refuses a list in which two items have the same key, and it removes
     only the fields that an earlier revision has named. */}}

{{/* An update strategy that names Kubernetes' defaults for rollingUpdate, so that a change of its type removes them.
     Call with (list strategy defaults). */}}
{{- define "darner.strategy" -}}
{{- $strategy := merge (index . 0 | default dict | deepCopy) (dict "type" "RollingUpdate") -}}
{{- if eq $strategy.type "RollingUpdate" -}}
{{- $_ := mergeOverwrite (index . 1) ($strategy.rollingUpdate | default dict) | set $strategy "rollingUpdate" -}}
{{- end -}}
{{ toYaml $strategy }}
{{- end }}

{{- define "darner.deploymentStrategy" -}}
{{ include "darner.strategy" (list . (dict "maxSurge" "25%" "maxUnavailable" "25%")) }}
{{- end }}

{{/* Not empty if this release merges duplicate keys. One that began with Helm 3 keeps them: when a duplicate disappears,
     client-side apply deletes all items with that key. */}}
{{- define "darner.mergesKeys" -}}
{{- with (lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-mirror" (include "darner.name" .))).metadata -}}
{{- dig "annotations" "darner/merged-keys" "" . -}}
{{- range .managedFields }}{{ if and (eq .operation "Apply") (hasPrefix "helm" .manager) }}true{{ end }}{{ end -}}
{{- else -}}
{{- if not (hasPrefix "v3" .Capabilities.HelmVersion.Version) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* A list whose items have keys, in YAML. Call with (list . items "one of the templates below"). */}}
{{- define "darner.keyedList" -}}
{{- if include "darner.mergesKeys" (index . 0) -}}
{{ include (index . 2) (index . 1) | fromYamlArray | toYaml }}
{{- else -}}
{{ toYaml (index . 1) }}
{{- end -}}
{{- end }}

{{/* A list of imagePullSecrets with each name once. */}}
{{- define "darner.pullSecrets" -}}
{{ compact . | uniq | toYaml }}
{{- end }}

{{/* A list of hostAliases with one item for each address. */}}
{{- define "darner.hostAliases" -}}
{{- $addresses := list -}}
{{- $names := dict -}}
{{- range . -}}
{{- $addresses = append $addresses .ip -}}
{{- $_ := concat (get $names .ip | default list) (.hostnames | default list) | set $names .ip -}}
{{- end -}}
{{- range uniq $addresses }}
- {{ dict "ip" . "hostnames" (get $names .) | toJson }}
{{- end }}
{{- end }}

{{/* An `env` with each name once, and the values that the kubelet would give: the last item of a name wins. An earlier one
     stays under another name if a $(NAME) refers to it. */}}
{{- define "darner.uniqueVariables" -}}
{{- $last := dict -}}
{{- range $index, $_ := . }}{{ $_ := set $last .name $index }}{{ end -}}
{{- $renamed := dict -}}
{{- range $index, $variable := . -}}
{{- range $old, $new := $renamed -}}
{{- with $variable.value -}}
{{- /* $$ is an escaped dollar sign. */ -}}
{{- $parts := list -}}
{{- range splitList "$$" . }}{{ $parts = replace (printf "$(%s)" $old) (printf "$(%s)" $new) . | append $parts }}{{ end -}}
{{- $_ := join "$$" $parts | set $variable "value" -}}
{{- end -}}
{{- end -}}
{{- $_ := unset $renamed .name -}}
{{- if ne $index (get $last .name) -}}
{{- $_ := printf "OVERRIDDEN_%d_%s" $index .name | set $renamed .name -}}
{{- $_ := get $renamed .name | set . "name" -}}
{{- end -}}
{{- end -}}
{{- range . }}
{{- if or (hasKey $last .name) (contains (printf "$(%s)" .name) (toJson $)) }}
- {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
