{{- /* `helm test`: on each node, a pod that reads an image through the node's mirror twice. Helm only waits for pods and
       jobs, so there is one for each node that was there when the release was last installed or upgraded. */}}
{{- if (.Values.test).enabled }}
{{- /* The kubelet pulls the second container's image, unless that was loaded onto the nodes and is in no registry. */}}
{{- $canPull := and (contains "/" (include "darner.image" .)) (ne .Values.image.pullPolicy "Never") }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $node := . }}
{{- $has := not (include "darner.isVirtual" .) }}
{{- range $label, $value := $.Values.mirror.nodeSelector }}
{{- $has = and $has (eq (index ($node.metadata.labels | default dict) $label | default "") $value) }}
{{- end }}
{{- if $has }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "darner.name" $ }}-test-{{ .metadata.name }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "darner.metadata" (list $ "test" (dict "annotations" $hook)) | nindent 2 }}
spec:
  nodeName: {{ .metadata.name }}
  # The mirror listens at the node's loopback.
  hostNetwork: true
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- with $.Values.imagePullSecrets }}
  imagePullSecrets: {{- include "darner.pullSecrets" . | nindent 4 }}
  {{- end }}
  tolerations: [{ operator: Exists }]
  {{- range $key, $name := dict "initContainers" "first" "containers" "second" }}
  {{ $key }}:
    - name: {{ $name }}
      image: {{ include "darner.image" $ | quote }}
      {{- $pulls := and $canPull (eq $name "second") }}
      imagePullPolicy: {{ ternary "Always" $.Values.image.pullPolicy $pulls }}
      args: [verify, {{ if $pulls }}--runtime, {{ end }}"--via=http://127.0.0.1:{{ $.Values.mirror.registryPort }}", {{ include "darner.inRegistry" (list $ $.Values.test.image) | quote }}]
      env: [{ name: TMPDIR, value: /scratch }]
      resources: {{- toYaml $.Values.mirror.setupResources | nindent 8 }}
      securityContext: {{- include "darner.containerSecurity" $ | nindent 8 }}
      volumeMounts: [{ name: scratch, mountPath: /scratch }]
  {{- end }}
  securityContext: { runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532 }
  volumes: [{ name: scratch, emptyDir: {} }]
{{- end }}
{{- end }}
{{- end }}
