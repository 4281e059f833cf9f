{{- if int (include "darner.seeds" .) }}
{{- $name := printf "%s-seed" (include "darner.name" .) }}
{{- $hasVolume := eq (include "darner.storage" (list . "seed")) "volume" }}
{{- $there := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $there $hasVolume (not $there.spec.volumeClaimTemplates) }}
{{- fail (printf "Kubernetes cannot add volumes to running seeds. To keep your values, upgrade with --reset-then-reuse-values. To add volumes, first run: kubectl -n %s delete statefulset %s" .Release.Namespace $name) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "seed") | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "darner.selector" (list . "seed") | nindent 4 }}
  ports:
    - { name: pieces, port: 7421, targetPort: pieces }
    - { name: metrics, port: 7430, targetPort: metrics }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "seed" .Values.seed) | nindent 2 }}
spec:
  {{- with pick .Values.seed "revisionHistoryLimit" "minReadySeconds" }}{{ toYaml . | nindent 2 }}{{ end }}
  replicas: {{ include "darner.seeds" . }}
  podManagementPolicy: Parallel
  updateStrategy: {{- include "darner.strategy" (list .Values.seed.updateStrategy (dict "partition" 0)) | nindent 4 }}
  serviceName: {{ $name }}
  selector:
    matchLabels: {{- include "darner.selector" (list . "seed") | nindent 6 }}
  template:
    metadata: {{- include "darner.podMetadata" (list . "seed") | nindent 6 }}
    spec:
      {{- include "darner.podSpec" (list . "seed") | nindent 6 }}
      terminationGracePeriodSeconds: 60
      containers:
        - {{- include "darner.container" (list . "seed") | nindent 10 }}
          env: {{- include "darner.environment" (list . "seed") | nindent 12 }}
          ports:
            - { name: pieces, containerPort: 7421{{ with include "darner.hostPort" (list . "seed") }}, hostPort: {{ . }}{{ end }} }
            - { name: metrics, containerPort: 7430 }
            {{- if include "darner.gossips" . }}
            - { name: scheduler, containerPort: 7422 }
            {{- end }}
            {{- if (.Values.relay).enabled }}
            - { name: relay, containerPort: 7427 }
            {{- end }}
      volumes:
        {{- include "darner.volumes" (list . "seed") | nindent 8 }}
        {{- if not $hasVolume }}
        - name: data
          emptyDir: {{ include "darner.emptyDir" (list . "seed") }}
        {{- end }}
  {{- if $hasVolume }}
  # This field is immutable, so it never varies. claims.yaml creates the volumes.
  volumeClaimTemplates:
    {{- with dig "spec" "volumeClaimTemplates" (list) $there }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    # With all defaults, so that it is what the API server gives back.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: ["ReadWriteOnce"]
        resources: { requests: { storage: 100Gi } }
        volumeMode: Filesystem
      status: { phase: Pending }
    {{- end }}
  {{- end }}
{{- end }}

{{- define "darner.seedVariables" }}
- { name: DARNER_NODE__ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
{{ include "darner.advertise" (list . "seed" "DARNER_PIECES__ADVERTISE" 7421) }}
{{- if ne (include "darner.storage" (list . "seed")) "volume" }}
# Its copies of imported images do not count.
- { name: DARNER_NODE__LABELS__VOLUME, value: ephemeral }
{{- end }}
{{- end }}
