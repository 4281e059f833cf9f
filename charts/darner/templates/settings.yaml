{{- if and .Values.withoutServers.enabled (or .Values.pins (.Values.unpack).enabled) }}
{{- fail "pins and unpack.enabled need the manager, which withoutServers.enabled leaves out" }}
{{- end -}}
{{- if and .Values.withoutServers.enabled (eq (toString (.Values.gossip).enabled) "false") }}
{{- fail "without servers, mirrors find each other only by gossip: remove gossip.enabled=false" }}
{{- end -}}
{{- include "darner.checkSettings" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "darner.name" . }}-settings
  {{- include "darner.metadata" (list . "settings" (dict "annotations" (dict "darner/chosen" (include "darner.record" .)))) | nindent 2 }}
data:
  {{- range $role := include "darner.roles" . | fromJsonArray }}
  {{ $role }}.toml: |
    {{- include "darner.settings" (list $ $role) | nindent 4 }}
  {{- end }}
