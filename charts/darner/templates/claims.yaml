{{- /* The volumes of the manager and the seeds, under the names that a StatefulSet gives them. So their sizes can be
       changed, which volumeClaimTemplates cannot. */}}
{{- range $role, $count := dict "manager" 1 "seed" (int (include "darner.seeds" .)) }}
{{- if eq (include "darner.storage" (list $ $role)) "volume" }}
{{- $persistence := (index $.Values $role).persistence }}
{{- range $index := until $count }}
{{- $name := printf "data-%s-%s-%d" (include "darner.name" $) $role $index }}
{{- $there := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $name }}
{{- /* Helm changes nothing that it did not make, such as the volumes of version 0.1.0. */}}
{{- if or (not $there) (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $there) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  {{- /* Data outlives the release, and a change of its values. */}}
  {{- $options := get ($persistence.annotations | default dict) "argocd.argoproj.io/sync-options" | list "Prune=false,Delete=false" | compact | join "," }}
  {{- $annotations := merge (dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" $options) ($persistence.annotations | default dict) }}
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
