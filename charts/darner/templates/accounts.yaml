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
{{- with include "darner.clusterRights" (list $ $role) }}
{{- $name := include "darner.globalName" (list $ $role) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "darner.labels" (list $ $role) | nindent 4 }}
rules: {{- trim . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "darner.labels" (list $ $role) | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list $ $role) }}, namespace: {{ $.Release.Namespace }} }
{{- end }}
{{- end }}
{{- range $namespace := include "darner.unpackNamespaces" . | fromJsonArray }}
{{- $name := include "darner.globalName" (list $ "unpack") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "darner.labels" (list $ "manager") | nindent 4 }}
rules: {{- include "darner.unpackRights" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "darner.labels" (list $ "manager") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list $ "manager") }}, namespace: {{ $.Release.Namespace }} }
{{- end }}
