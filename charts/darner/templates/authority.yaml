{{- if include "darner.joinsWithPodTokens" . }}
# The manager writes the cluster's CA certificates into this. A pod verifies the manager with them before it shows its token.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "darner.name" . }}-ca
  {{- include "darner.metadata" (list . "manager") | nindent 2 }}
{{- end }}
