{{- /* `helm test`: a DaemonSet beside the mirrors, whose pods read an image through their node's mirror twice. Helm only waits
       for pods and jobs, so one pod waits for the DaemonSet. All have one name, because `helm test --logs` takes each hook
       for a pod.

       `helm template` prints hooks too, and `kubectl apply` would start them. Its `lookup` finds nothing, not even a list. */}}
{{- if and (.Values.test).enabled (lookup "v1" "ServiceAccount" .Release.Namespace "") }}
{{- $name := printf "%s-test" (include "darner.name" .) }}
{{- $image := include "darner.image" . }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $first := dict "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "test" $first) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "test" $first) | nindent 2 }}
rules:
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}], verbs: [get] }
  - { apiGroups: [""], resources: [pods], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "test" $first) | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "test" $first) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "darner.selector" (list . "test") | nindent 6 }}
  template:
    metadata: {{- include "darner.metadata" (list . "test") | nindent 6 }}
    spec:
      # OpenShift allows the host's network to this account.
      serviceAccountName: {{ include "darner.account" (list . "mirror") }}
      automountServiceAccountToken: false
      {{- include "darner.testPod" . | nindent 6 }}
      initContainers:
        {{- range $step := list "first" "second" }}
        {{- /* The kubelet pulls the second container's image, unless that was loaded onto the nodes and is in no registry. */}}
        {{- $pulls := and (eq $step "second") (contains "/" $image) (ne $.Values.image.pullPolicy "Never") }}
        - name: {{ $step }}
          {{- include "darner.testContainer" $ | nindent 10 }}
          imagePullPolicy: {{ ternary "Always" $.Values.image.pullPolicy $pulls }}
          args: [verify, {{ if $pulls }}--runtime, {{ end }}"--via=http://127.0.0.1:{{ $.Values.mirror.registryPort }}", {{ include "darner.inRegistry" (list $ $.Values.test.image) | quote }}]
          env: [{ name: TMPDIR, value: /scratch }]
          volumeMounts: [{ name: scratch, mountPath: /scratch }]
        {{- end }}
      containers:
        - name: passed
          {{- include "darner.testContainer" . | nindent 10 }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [helm-test, idle]
      volumes: [{ name: scratch, emptyDir: {} }]
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list . "test-result" (dict "annotations" $hook)) | nindent 2 }}
spec:
  serviceAccountName: {{ $name }}
  restartPolicy: Never
  {{- include "darner.testPod" . | nindent 2 }}
  containers:
    - name: result
      {{- include "darner.testContainer" . | nindent 6 }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [helm-test, wait, {{ $name }}]
{{- end }}

{{- define "darner.testPod" -}}
# The mirror listens at the node's loopback.
hostNetwork: true
enableServiceLinks: false
terminationGracePeriodSeconds: 2
securityContext: { runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532 }
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- include "darner.pullSecrets" . | nindent 2 }}
{{- end }}
{{- include "darner.placement" (list . "mirror") }}
{{- end }}

{{- define "darner.testContainer" -}}
image: {{ include "darner.image" . | quote }}
resources: {{- toYaml .Values.mirror.setupResources | nindent 2 }}
securityContext: {{- include "darner.containerSecurity" . | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
