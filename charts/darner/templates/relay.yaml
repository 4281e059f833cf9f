{{- if (.Values.relay).enabled }}
{{- if not (int (include "darner.seeds" .)) }}
{{- fail "the relay is a seed: set seed.replicas to 1 or more, and leave withoutServers off" }}
{{- end }}
{{- $service := .Values.relay.service | default dict }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "darner.name" . }}-relay
  {{- include "darner.metadata" (list . "seed" $service) | nindent 2 }}
spec:
  type: {{ $service.type | default "LoadBalancer" }}
  # One seed, so that each patch is made once.
  selector:
    {{- include "darner.selector" (list . "seed") | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ include "darner.name" . }}-seed-0
  ports:
    - { name: relay, port: {{ $service.port | default 7427 }}, targetPort: relay }
{{- end }}
