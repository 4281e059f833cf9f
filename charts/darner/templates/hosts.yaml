{{- if (.Values.hosts).enabled }}
{{- if .Values.withoutServers.enabled }}
{{- fail "hosts.enabled needs the manager, which withoutServers.enabled leaves out" }}
{{- end }}
{{- $service := .Values.hosts.service | default dict }}
# Where hosts outside the cluster join. They reach schedulers and seeds at the addresses of their nodes, as they do mirrors.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "darner.name" . }}-hosts
  {{- include "darner.metadata" (list . "manager" $service) | nindent 2 }}
spec:
  type: {{ $service.type | default "LoadBalancer" }}
  publishNotReadyAddresses: true
  selector: {{- include "darner.selector" (list . "manager") | nindent 4 }}
  ports:
    - { name: manager, port: {{ $service.port | default 7423 }}, targetPort: manager{{ with $service.nodePort }}, nodePort: {{ . }}{{ end }} }
{{- end }}

{{/* The port of its node at which a scheduler or seed can be reached; empty without hosts. Call with (list . "role"). An upgrade with
     --reuse-values lacks the defaults. */}}
{{- define "darner.hostPort" -}}
{{- with (index . 0).Values.hosts -}}
{{- if .enabled }}{{ get . (print (index $ 1) "Port") | default (eq (index $ 1) "seed" | ternary 7441 7442) }}{{ end -}}
{{- end -}}
{{- end }}

{{/* The variables with which a scheduler or seed advertises its address. Call with (list . "role" "SETTING" PORT). */}}
{{- define "darner.advertise" -}}
{{- with include "darner.hostPort" . -}}
- { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
- { name: {{ index $ 2 }}, value: "[$(HOST_IP)]:{{ . }}" }
{{- else -}}
- { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
- { name: {{ index . 2 }}, value: "[$(POD_IP)]:{{ index . 3 }}" }
{{- end -}}
{{- end }}
