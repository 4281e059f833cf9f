{{/* The parts of a mirror's pod for fastUnpack. */}}

{{/* Not empty if mirrors' pods have the container. Without mirror.containerd.root, the nodes have another runtime. */}}
{{- define "darner.fastUnpacks" -}}
{{- if and (include "darner.chosen" (list . "fastUnpack")) .Values.mirror.containerd.root }}true{{ end -}}
{{- end }}

{{/* The node's directories that the container mounts at their own paths: YAML, by the names of their volumes. It mounts a
     socket's directory, since containerd creates a new socket at each start. */}}
{{- define "darner.fastUnpackPaths" -}}
{{- $socket := .Values.fastUnpack.containerdSocket | default "auto" -}}
{{- if eq $socket "auto" -}}
containerd-socket: /run/containerd
{{- $distributions := include "darner.distributions" . | fromJsonArray }}
{{- if has "k0s" $distributions }}
k0s-socket: /run/k0s
{{- end }}
{{- if without $distributions "k0s" }}
k3s-socket: /run/k3s/containerd
{{- end }}
{{- else -}}
containerd-socket: {{ dir $socket | quote }}
{{- end }}
{{- range $short, $path := include "darner.containerdRoots" . | fromYaml }}
{{ $short }}-snapshots: {{ $path }}/io.containerd.snapshotter.v1.overlayfs
{{ $short }}-erofs: {{ $path }}/io.containerd.snapshotter.v1.erofs
{{- end }}
{{- end }}

{{/* The name of the priority class that the chart creates for the mirrors, if it does. Call with (list . "role"). */}}
{{- define "darner.ownPriorityClass" -}}
{{- $values := (index . 0).Values -}}
{{- /* An upgrade with --reuse-values lacks the default. */ -}}
{{- $isWanted := and (include "darner.fastUnpacks" (index . 0)) (ne (toString $values.fastUnpack.createPriorityClass) "false") -}}
{{- if and $isWanted (eq (index . 1) "mirror") (not $values.mirror.priorityClassName) }}{{ include "darner.globalName" . }}{{ end -}}
{{- end }}

{{- define "darner.fastUnpackContainer" -}}
{{- $container := include "darner.hostContainer" (list . "CHOWN" "DAC_OVERRIDE" "FOWNER" "FSETID" "MKNOD" "SETFCAP" "SYS_ADMIN") | fromYaml -}}
{{- /* An upgrade with --reuse-values lacks the default. */ -}}
{{- $_ := .Values.fastUnpack.resources | default (dict "requests" (dict "cpu" "10m" "memory" "128Mi")) | set $container "resources" -}}
name: fast-unpack
{{ toYaml $container }}
args:
  - fast-unpack
  - --root={{ include "darner.watchesContainerd" . | empty | ternary "/host" "/host/root" }}
  {{- if ne (.Values.fastUnpack.containerdSocket | default "auto") "auto" }}
  - --containerd-socket={{ .Values.fastUnpack.containerdSocket }}
  {{- end }}
  {{- if hasKey .Values.fastUnpack "minCores" }}
  - --min-cores={{ .Values.fastUnpack.minCores }}
  {{- end }}
# A frozen process blocks containerd's download of the layers that it was writing. This ends it within half a minute.
livenessProbe:
  exec: { command: [/darner, fast-unpack, --probe] }
  periodSeconds: 6
  timeoutSeconds: 6
  failureThreshold: 3
  terminationGracePeriodSeconds: 1
volumeMounts:
  - { name: fast-unpack, mountPath: /run/darner-fast-unpack }
  # Takes the place of the pod's token.
  - { name: fast-unpack, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
  # The copy of containerd's settings, without credentials.
  - { name: {{ include "darner.watchesContainerd" . | empty | ternary "node-copy" "node-authorities" }}, mountPath: /host, readOnly: true }
  {{- range $volume, $path := include "darner.fastUnpackPaths" . | fromYaml }}
  {{- /* Without propagation, this container would keep the mounts of ended containers, which lie beside the socket. */}}
  - { name: {{ $volume }}, mountPath: {{ quote $path }}{{ if hasSuffix "-socket" $volume }}, readOnly: true, mountPropagation: HostToContainer{{ end }} }
  {{- end }}
  # The pod's other containers only read the content store.
  {{- range $short, $path := include "darner.containerdRoots" . | fromYaml }}
  - { name: {{ $short }}-content, mountPath: {{ printf "%s/io.containerd.content.v1.content" $path | quote }} }
  {{- end }}
{{- end }}
