{{- range $role := include "darner.roles" . | fromJsonArray }}
{{- $own := (index $.Values $role).serviceAccount | default dict }}
{{- if not $own.name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "darner.account" (list $ $role) }}
  {{- include "darner.metadata" (list $ $role $own) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- with include "darner.rights" (list $ $role) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "darner.name" $ }}-{{ $role }}
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
rules: {{- fromJsonArray . | toYaml | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "darner.name" $ }}-{{ $role }}
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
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
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
rules: {{- trim . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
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
  {{- include "darner.metadata" (list $ "manager") | nindent 2 }}
rules: {{- include "darner.unpackRights" (list $ "roles" $name) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $namespace | quote }}
  {{- include "darner.metadata" (list $ "manager") | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list $ "manager") }}, namespace: {{ $.Release.Namespace }} }
{{- end }}
{{- if (.Values.rollouts).enabled }}
{{- $role := .Values.withoutServers.enabled | ternary "controller" "manager" }}
{{- $name := include "darner.globalName" (list . "rollouts") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . $role) | nindent 2 }}
rules: {{- include "darner.unpackRights" (list . "clusterroles" $name) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . $role) | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "darner.account" (list . $role) }}, namespace: {{ .Release.Namespace }} }
---
# For the pods that unpack any team's images in this namespace. It must have no pull secrets.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "darner.name" . }}-unpack
  {{- include "darner.metadata" (list . $role) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
