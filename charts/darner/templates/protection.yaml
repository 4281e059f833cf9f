{{- range $role := include "darner.roles" . | fromJsonArray }}
{{- $name := printf "%s-%s" (include "darner.name" $) $role }}
{{- /* None for seeds: two whose volumes are on one node would keep it from being drained. */}}
{{- if and (ne $role "seed") (gt (int (index $.Values $role).replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "darner.selector" (list $ $role) | nindent 6 }}
{{- end }}
{{- /* Policies do not apply to mirrors, which use the network of their nodes. */}}
{{- if and ($.Values.networkPolicy).enabled (ne $role "mirror") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ $role) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "darner.selector" (list $ $role) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- with get (dict "manager" "manager" "scheduler" "scheduler" "seed" "pieces") $role }}
    # Mirrors come from the addresses of their nodes.
    - ports: [{ port: {{ . }} }]
    {{- end }}
    {{- if and (eq $role "seed") (include "darner.gossips" $) }}
    - ports: [{ port: scheduler }]
    {{- end }}
    {{- if and (eq $role "seed") ($.Values.relay).enabled }}
    - ports: [{ port: relay }]
    {{- end }}
    - ports: [{ port: metrics }]
      {{- with $.Values.networkPolicy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if eq $role "manager" }}
    - ports: [{ port: api }]
      {{- with $.Values.networkPolicy.consoleFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
