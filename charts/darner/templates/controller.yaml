{{- if has "controller" (include "darner.roles" . | fromJsonArray) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "darner.name" . }}-controller
  {{- include "darner.metadata" (list . "controller" .Values.controller) | nindent 2 }}
spec:
  {{- with pick .Values.controller "revisionHistoryLimit" "minReadySeconds" }}{{ toYaml . | nindent 2 }}{{ end }}
  replicas: {{ .Values.controller.replicas }}
  strategy: {{- include "darner.deploymentStrategy" .Values.controller.updateStrategy | nindent 4 }}
  selector:
    matchLabels: {{- include "darner.selector" (list . "controller") | nindent 6 }}
  template:
    metadata: {{- include "darner.podMetadata" (list . "controller") | nindent 6 }}
    spec:
      {{- include "darner.podSpec" (list . "controller") | nindent 6 }}
      containers:
        - {{- include "darner.container" (list . "controller") | nindent 10 }}
          env: {{- include "darner.environment" (list . "controller") | nindent 12 }}
          ports:
            - { name: metrics, containerPort: 7433 }
      volumes:
        {{- include "darner.volumes" (list . "controller") | nindent 8 }}
        - name: data
          emptyDir: {}
{{- end }}
