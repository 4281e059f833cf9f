{{- range $role := include "darner.roles" . | fromJsonArray }}
{{- $own := (index $.Values $role).serviceAccount | default dict }}
{{- if not $own.name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "darner.account" (list $ $role) }}
  labels: {{- include "darner.labels" (list $ $role) | nindent 4 }}
  {{- with $own.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- with include "darner.rights" (list $ $role) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "darner.name" $ }}-{{ $role }}
  labels: {{- include "darner.labels" (list $ $role) | nindent 4 }}
rules: {{- fromJsonArray . | toYaml | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "darner.name" $ }}-{{ $role }}
  labels: {{- include "darner.labels" (list $ $role) | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "darner.name" $ }}-{{ $role }}
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list $ $role) }}, namespace: {{ $.Release.Namespace }} }
{{- end }}
{{- end }}
{{- if include "darner.watchesContainerd" . }}
{{- $name := printf "%s-%s-mirror" .Release.Namespace (include "darner.name" .) }}
---
# Mirrors look up their node's runtime, and post a node event if it bypasses them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "darner.labels" (list . "mirror") | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "darner.labels" (list . "mirror") | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list . "mirror") }}, namespace: {{ .Release.Namespace }} }
{{- end }}
