{{/* Where the manager and the seeds keep their data. Call each with (list . "role"). */}}

{{/* The role's Deployment or StatefulSet as it is installed, in JSON; {} where Helm does not look into the cluster. The
     first version of the chart ran the manager in a StatefulSet. */}}
{{- define "darner.installed" -}}
{{- $namespace := (index . 0).Release.Namespace -}}
{{- $name := printf "%s-%s" (include "darner.name" (index . 0)) (index . 1) -}}
{{ or (lookup "apps/v1" "StatefulSet" $namespace $name) (lookup "apps/v1" "Deployment" $namespace $name) | toJson }}
{{- end }}

{{/* Not empty if Helm sees that the cluster has no default StorageClass. Takes no argument. */}}
{{- define "darner.lacksStorageClass" -}}
{{- with lookup "storage.k8s.io/v1" "StorageClass" "" "" -}}
{{- $marks := list -}}
{{- range .items -}}
{{- $marks = concat $marks (pick (.metadata.annotations | default dict) "storageclass.kubernetes.io/is-default-class" "storageclass.beta.kubernetes.io/is-default-class" | values) -}}
{{- end -}}
{{- if not (has "true" $marks) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* "volume"; "none" if the values want none; or "temporary" if the values say so, or the cluster had no volume to give at
     the install, which a new manager refuses. Only a storageClass in the values ends the latter, because the role then starts empty. */}}
{{- define "darner.storage" -}}
{{- $root := index . 0 -}}
{{- $role := index . 1 -}}
{{- $values := index $root.Values $role -}}
{{- $isUnused := ternary (gt (int $values.replicas) 1) (eq (include "darner.seeds" $root) "0") (eq $role "manager") -}}
{{- if or $isUnused $root.Values.withoutServers.enabled (not $values.persistence.enabled) -}}
none
{{- else if $values.persistence.temporary -}}
temporary
{{- else if $values.persistence.storageClass -}}
volume
{{- else -}}
{{- $installed := include "darner.installed" . | fromJson -}}
{{- $claim := printf "data-%s-%s-0" (include "darner.name" $root) $role -}}
{{- if eq (dig "spec" "template" "metadata" "annotations" "darner/storage" "" $installed) "temporary" -}}
temporary
{{- else if or (lookup "v1" "PersistentVolumeClaim" $root.Release.Namespace $claim) (not (include "darner.lacksStorageClass" nil)) -}}
volume
{{- else if $installed -}}
{{- fail (printf "this cluster has no default StorageClass: set %s.persistence.storageClass, or %s.persistence.enabled=false" $role $role) -}}
{{- else if eq $role "manager" -}}
{{- fail "this cluster has no default StorageClass for the manager's accounts, rules and imports. Set manager.persistence.storageClass=CLASS; or manager.persistence.temporary=true, which loses them with the pod; or withoutServers.enabled=true" -}}
{{- else -}}
temporary
{{- end -}}
{{- end -}}
{{- end }}

{{/* The capacity of a mirror's or seed's store. A seed takes four fifths of its volume. */}}
{{- define "darner.capacity" -}}
{{- $values := index (index . 0).Values (index . 1) -}}
{{- if $values.capacity -}}
{{ $values.capacity }}
{{- else if not ($values.persistence).enabled -}}
80GiB
{{- else if eq (include "darner.storage" .) "temporary" -}}
8GiB
{{- else -}}
{{- $mebibytes := divf (include "darner.bytes" $values.persistence.size) 1048576 1.25 | int64 | max 1 -}}
{{- if mod $mebibytes 1024 }}{{ $mebibytes }}MiB{{ else }}{{ div $mebibytes 1024 }}GiB{{ end -}}
{{- end -}}
{{- end }}

{{/* The emptyDir of a role without a volume. */}}
{{- define "darner.emptyDir" -}}
{{- if ne (include "darner.storage" .) "temporary" -}}
{}
{{- else if eq (index . 1) "seed" -}}
{ sizeLimit: {{ mulf (include "darner.capacity" . | include "darner.bytes") 1.25 | int64 | quote }} }
{{- else -}}
{ sizeLimit: {{ include "darner.bytes" (index . 0).Values.manager.persistence.size | quote }} }
{{- end -}}
{{- end }}
