{{- if not .Values.withoutServers.enabled }}
{{- $hostPort := include "darner.hostPort" (list . "scheduler") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "darner.name" . }}-scheduler
  {{- include "darner.metadata" (list . "scheduler") | nindent 2 }}
spec:
  # Nodes connect to each scheduler directly; the manager gives them the list.
  clusterIP: None
  selector: {{- include "darner.selector" (list . "scheduler") | nindent 4 }}
  ports:
    - { name: scheduler, port: 7422, targetPort: scheduler }
    - { name: metrics, port: 7431, targetPort: metrics }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "darner.name" . }}-scheduler
  {{- include "darner.metadata" (list . "scheduler" .Values.scheduler) | nindent 2 }}
spec:
  {{- with pick .Values.scheduler "revisionHistoryLimit" "minReadySeconds" }}{{ toYaml . | nindent 2 }}{{ end }}
  replicas: {{ .Values.scheduler.replicas }}
  {{- /* A further pod may find no node whose port is free. */}}
  {{- $strategy := empty $hostPort | ternary dict (dict "rollingUpdate" (dict "maxSurge" 0 "maxUnavailable" 1)) }}
  strategy: {{- .Values.scheduler.updateStrategy | default $strategy | include "darner.deploymentStrategy" | nindent 4 }}
  selector:
    matchLabels: {{- include "darner.selector" (list . "scheduler") | nindent 6 }}
  template:
    metadata: {{- include "darner.podMetadata" (list . "scheduler") | nindent 6 }}
    spec:
      {{- include "darner.podSpec" (list . "scheduler") | nindent 6 }}
      containers:
        - {{- include "darner.container" (list . "scheduler") | nindent 10 }}
          env: {{- include "darner.environment" (list . "scheduler") | nindent 12 }}
          ports:
            - { name: scheduler, containerPort: 7422{{ with $hostPort }}, hostPort: {{ . }}{{ end }} }
            - { name: metrics, containerPort: 7431 }
      volumes:
        {{- include "darner.volumes" (list . "scheduler") | nindent 8 }}
        # A scheduler needs no persistent state: nodes announce their content again.
        - name: data
          emptyDir: {}
{{- end }}

{{- define "darner.schedulerVariables" }}
- { name: DARNER_NODE__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
{{ include "darner.advertise" (list . "scheduler" "DARNER_SCHEDULER__ADVERTISE" 7422) }}
{{- end }}
