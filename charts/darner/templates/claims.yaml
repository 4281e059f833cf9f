{{- /* The volumes of the manager and the seeds, under the names that a StatefulSet gives them. So their sizes can be
       changed, which volumeClaimTemplates cannot. */}}
{{- $counts := dict "manager" (gt (int .Values.manager.replicas) 1 | ternary 0 1) "seed" (int .Values.seed.replicas) }}
{{- if not .Values.withoutServers.enabled }}
{{- range $role, $count := $counts }}
{{- $persistence := (index $.Values $role).persistence }}
{{- $first := printf "data-%s-%s-0" (include "darner.name" $) $role }}
{{- if and $count $persistence.enabled (not $persistence.storageClass) (not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $first)) }}
{{- /* Empty where Helm does not look into the cluster. */}}
{{- with lookup "storage.k8s.io/v1" "StorageClass" "" "" }}
{{- $default := false }}
{{- range .items }}
{{- $default = or $default (eq (dig "metadata" "annotations" "storageclass.kubernetes.io/is-default-class" "" .) "true") }}
{{- end }}
{{- if not $default }}
{{- fail (printf "this cluster has no default StorageClass: set %s.persistence.storageClass, or %s.persistence.enabled=false. %s" $role $role (get (dict "manager" "Then accounts, rules and jobs are lost whenever the manager's pod is replaced." "seed" "Then seeds read what they need from the registries again whenever their pods are replaced.") $role)) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $index := until (ternary $count 0 $persistence.enabled) }}
{{- $name := printf "data-%s-%s-%d" (include "darner.name" $) $role $index }}
{{- $there := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $name }}
{{- /* Helm changes nothing that it did not make, such as the volumes of version 0.1.0. */}}
{{- if or (not $there) (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $there) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  {{- /* Data outlives the release. */}}
  {{- $annotations := merge (dict "helm.sh/resource-policy" "keep") ($persistence.annotations | default dict) }}
  {{- include "darner.metadata" (list $ $role (dict "annotations" $annotations)) | nindent 2 }}
spec:
  accessModes: ["ReadWriteOnce"]
  {{- with $persistence.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources: { requests: { storage: {{ $persistence.size | nospace | trimSuffix "B" }} } }
{{- end }}
{{- end }}
{{- end }}
{{- end }}
