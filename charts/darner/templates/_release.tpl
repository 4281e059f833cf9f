{{/* The values whose default is null, and which then follow the installed release and the cluster. An upgrade that names
     one value drops all others, and must not replace the install. Where Helm cannot look into the cluster, as under Argo CD,
     they get the defaults of a new install. */}}

{{/* One of these values, as text; true is "true", and false is empty. Call with (list . "name"). The templates ask often, and
     a list of all nodes is large, so the first call stores the answers in the root. */}}
{{- define "darner.chosen" -}}
{{- $root := index . 0 -}}
{{- if not (hasKey $root "Chosen") -}}
{{- $name := include "darner.name" $root -}}
{{- $settings := lookup "v1" "ConfigMap" $root.Release.Namespace (print $name "-settings") -}}
{{- $mirrors := lookup "apps/v1" "DaemonSet" $root.Release.Namespace (print $name "-mirror") -}}
{{- $record := dig "metadata" "annotations" "darner/chosen" "{}" $settings | fromJson -}}
{{- $profile := $root.Values.profile | default $record.profile | default "default" -}}
{{- $release := dict "root" $root "settings" $settings "mirrors" $mirrors "record" $record "profile" $profile -}}
{{- $chosen := dict "profile" $profile -}}
{{- range list "seeds" "fastUnpack" "pullEvents" "distributions" -}}
{{- $_ := include (print "darner.choose." .) $release | set $chosen . -}}
{{- end -}}
{{- $_ := set $root "Chosen" $chosen -}}
{{- end -}}
{{ get $root.Chosen (index . 1) }}
{{- end }}

{{/* The annotation of the settings' ConfigMap, with what the other objects do not show to the next upgrade. */}}
{{- define "darner.record" -}}
{{- $record := dict -}}
{{- range list "profile" "seeds" "distributions" }}{{ $_ := include "darner.chosen" (list $ .) | set $record . }}{{ end -}}
{{ toJson $record }}
{{- end }}

{{/* The number of seeds. */}}
{{- define "darner.seeds" -}}
{{ include "darner.chosen" (list . "seeds") }}
{{- end }}

{{/* Not empty in the restricted profile. */}}
{{- define "darner.isRestricted" -}}
{{- if eq (include "darner.chosen" (list . "profile")) "restricted" }}true{{ end -}}
{{- end }}

{{- define "darner.choose.seeds" -}}
{{- $values := .root.Values -}}
{{- $count := $values.seed.replicas -}}
{{- if kindIs "invalid" $count -}}
  {{- $count = dig "spec" "replicas" 0 (include "darner.installed" (list .root "seed") | fromJson) -}}
  {{- if $count -}}
  {{- else if hasKey (.settings.data | default dict) "seed.toml" -}}
    {{- /* An operator has scaled the StatefulSet to zero, or has deleted it to add volumes. Charts without a record ran two. */ -}}
    {{- $count = .record.seeds | default 2 -}}
  {{- else if not (or .settings .mirrors) -}}
    {{- /* The claims outlive an uninstall, and may hold the only copies of imported images. */ -}}
    {{- $prefix := printf "data-%s-seed-" (include "darner.name" .root) -}}
    {{- range (lookup "v1" "PersistentVolumeClaim" .root.Release.Namespace "").items -}}
    {{- if and (regexMatch (printf `^%s\d+$` (regexQuoteMeta $prefix)) .metadata.name) (not .metadata.deletionTimestamp) -}}
    {{- $count = trimPrefix $prefix .metadata.name | atoi | add1 | max $count -}}
    {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- /* These two values do nothing without seeds. */ -}}
  {{- if and (not $count) (or ($values.relay).enabled $values.tagsOnlyFromSeeds) }}{{ $count = 2 }}{{ end -}}
{{- end -}}
{{ $values.withoutServers.enabled | ternary 0 (int $count) }}
{{- end }}

{{/* An installed release never gains the privileged container unasked. */}}
{{- define "darner.choose.fastUnpack" -}}
{{- $wanted := (.root.Values.fastUnpack).enabled -}}
{{- if kindIs "bool" $wanted -}}
  {{- if $wanted }}true{{ end -}}
{{- else if and (eq .profile "restricted") (ne (toString .record.profile) "restricted") -}}
{{- else if or .settings .mirrors -}}
  {{- range dig "spec" "template" "spec" "containers" list .mirrors }}{{ if eq .name "fast-unpack" }}true{{ end }}{{ end -}}
{{- else -}}
  true
{{- end -}}
{{- end }}

{{/* An upgrade of chart 0.8.0 with --reuse-values lacks the section, and gains no permission. */}}
{{- define "darner.choose.pullEvents" -}}
{{- $wanted := (.root.Values.pullEvents).enabled -}}
{{- $default := and (hasKey .root.Values "pullEvents") (ne .profile "restricted") -}}
{{- if kindIs "bool" $wanted | ternary $wanted $default }}true{{ end -}}
{{- end }}

{{/* The distributions whose directories the pods mount, with spaces between. One stays while its node pool is empty.
     The restricted profile mounts one runtime only, so there a single node must not take it from the others. */}}
{{- define "darner.choose.distributions" -}}
{{- $values := .root.Values.mirror.containerd.distributions | default dict -}}
{{- $names := list "k0s" "k3s" "rke2" -}}
{{- $seen := dict -}}
{{- range (lookup "v1" "Node" "" "").items -}}
  {{- $version := dig "status" "nodeInfo" "kubeletVersion" "" . -}}
  {{- $kind := regexFind (join "|" $names) $version | default "ordinary" -}}
  {{- if and $version (not (hasKey $seen $kind)) (not (include "darner.isVirtual" .)) }}{{ $_ := set $seen $kind true }}{{ end -}}
{{- end -}}
{{- $kept := splitList " " (.record.distributions | default "") -}}
{{- $isRestricted := eq .profile "restricted" -}}
{{- if and $isRestricted (gt (len $seen) 1) }}{{ $seen = dict }}{{ end -}}
{{- if and $isRestricted (ne (toString .record.profile) "restricted") }}{{ $kept = list }}{{ end -}}
{{- $named := list }}{{ $found := list -}}
{{- range $names -}}
  {{- $wanted := index $values . -}}
  {{- if $wanted }}{{ $named = append $named . -}}
  {{- else if and (kindIs "invalid" $wanted) (or (hasKey $seen .) (has . $kept)) }}{{ $found = append $found . -}}
  {{- end -}}
{{- end -}}
{{- $all := concat $named $found -}}
{{ $isRestricted | ternary (first $all | default "") (sortAlpha $all | join " ") }}
{{- end }}
