{{- if not .Values.withoutServers.enabled }}
{{- $name := include "darner.name" . }}
{{- $replicas := .Values.manager.replicas | default 1 }}
{{- $one := eq (int $replicas) 1 }}
{{- $hasVolume := eq (include "darner.storage" (list . "manager")) "volume" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-manager
  {{- include "darner.metadata" (list . "manager") | nindent 2 }}
spec:
  # A manager that is not ready still serves the list of schedulers and seeds.
  publishNotReadyAddresses: true
  selector: {{- include "darner.selector" (list . "manager") | nindent 4 }}
  ports:
    - { name: manager, port: 7423, targetPort: manager }
    - { name: metrics, port: 7432, targetPort: metrics }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-manager
  {{- include "darner.metadata" (list . "manager" .Values.manager) | nindent 2 }}
spec:
  {{- with pick .Values.manager "revisionHistoryLimit" "minReadySeconds" }}{{ toYaml . | nindent 2 }}{{ end }}
  replicas: {{ $replicas }}
  # Only one at a time has the volume.
  strategy: {{- .Values.manager.updateStrategy | default (dict "type" (ternary "Recreate" "RollingUpdate" $one)) | include "darner.deploymentStrategy" | nindent 4 }}
  selector:
    matchLabels: {{- include "darner.selector" (list . "manager") | nindent 6 }}
  template:
    metadata: {{- include "darner.podMetadata" (list . "manager") | nindent 6 }}
    spec:
      {{- include "darner.podSpec" (list . "manager") | nindent 6 }}
      containers:
        - {{- include "darner.container" (list . "manager") | nindent 10 }}
          env: {{- include "darner.environment" (list . "manager") | nindent 12 }}
          ports:
            - { name: manager, containerPort: 7423 }
            - { name: api, containerPort: 7424 }
            - { name: metrics, containerPort: 7432 }
      volumes:
        {{- include "darner.volumes" (list . "manager") | nindent 8 }}
        - name: data
          {{- if $hasVolume }}
          persistentVolumeClaim: { claimName: data-{{ $name }}-manager-0 }
          {{- else }}
          emptyDir: {{ include "darner.emptyDir" (list . "manager") }}
          {{- end }}
{{- end }}

{{- define "darner.managerVariables" }}
{{- if le (int .Values.manager.replicas) 1 }}
# Its certificate is for this name.
- { name: DARNER_NODE__ID, value: {{ include "darner.name" . }}-manager-0 }
{{- if ne (include "darner.storage" (list . "manager")) "volume" }}
- { name: DARNER_NODE__LABELS__VOLUME, value: ephemeral }
{{- end }}
{{- else }}
- { name: DARNER_NODE__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
{{- end }}
{{- include "darner.databaseVariables" .Values.manager }}
{{- end }}

{{/* Repeats the database's settings as variables. A command in `kubectl exec`, such as `darner manager backup`, does not get the
     container's arguments, and would open another database than the manager. Call with the manager's values. */}}
{{- define "darner.databaseVariables" }}
{{- $settings := include "darner.dottedSettings" .settings | fromJson }}
{{- range $setting, $_ := include "darner.dottedFiles" .files | fromJson }}
{{- $_ := set $settings $setting (print "/etc/darner-files/" $setting) }}
{{- end }}
{{- $variables := dict }}
{{- range $setting, $value := pick $settings "data_dir" "manager.database" "manager.postgres_url_file" "manager.seal_key_file" }}
{{- if $value }}{{ $_ := set $variables (print "DARNER_" $setting | upper | replace "." "__") $value }}{{ end }}
{{- end }}
{{- range .env }}{{ $_ := unset $variables .name }}{{ end }}
{{- range $name, $value := $variables }}
- { name: {{ $name }}, value: {{ quote $value }} }
{{- end }}
{{- end }}
