{{- $name := include "darner.name" . }}
{{- with .Values.podMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ "metrics" .) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- omit (include "darner.selector" (list $ "") | fromYaml) "app.kubernetes.io/component" | toYaml | nindent 6 }}
  podTargetLabels: [app.kubernetes.io/component]
  podMetricsEndpoints:
    - port: metrics
      {{- range $key, $value := pick . "interval" "scrapeTimeout" "relabelings" "metricRelabelings" }}
      {{- with $value }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.alerts }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ "metrics" .) | nindent 2 }}
spec: {{- $.Files.Get "files/alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "darner.metadata" (list $ "metrics" .) | nindent 2 }}
data:
  darner.json: {{ $.Files.Get "files/dashboard.json" | toJson }}
{{- end }}
{{- end }}
