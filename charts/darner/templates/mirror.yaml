{{- $name := include "darner.name" . }}
{{- if and .Values.nameOverride .Release.IsUpgrade }}
{{- range (lookup "apps/v1" "DaemonSet" .Release.Namespace "").items }}
{{- $installed := .spec.selector.matchLabels | default dict }}
{{- $wanted := include "darner.selector" (list $ "mirror") | fromYaml }}
{{- if and (deepEqual (omit $installed "app.kubernetes.io/name") (omit $wanted "app.kubernetes.io/name")) (not (deepEqual $installed $wanted)) }}
{{- fail "nameOverride cannot change in an installed release, which would start with new, empty volumes: leave it as it was, or uninstall first" }}
{{- end }}
{{- end }}
{{- end }}
{{- $setsDiscard := kindIs "bool" .Values.mirror.containerd.discardUnpackedLayers }}
{{- $roots := include "darner.containerdRoots" . | fromYaml }}
{{- $watches := include "darner.watchesContainerd" . }}
{{- $links := printf "/run/darner-mounts/%s/%s" .Release.Namespace $name }}
{{- $fastUnpack := include "darner.fastUnpacks" . }}
{{- $configures := .Values.mirror.containerd.configure }}
{{- $copies := or $configures $fastUnpack }}
{{- $followsTrust := include "darner.followsTrustStore" . }}
{{- $certsDir := include "darner.certsDir" . }}
{{- $searched := dict }}
{{- if and $configures (eq $certsDir "auto") }}
{{- $searched = include "darner.containerdDirectories" . | fromYaml }}
{{- end }}
{{- if include "darner.gossips" . }}
# Where nodes find each other: the addresses of all of them.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-mirrors
  {{- include "darner.metadata" (list . "mirror") | nindent 2 }}
spec:
  clusterIP: None
  # The first mirrors find each other before any is ready.
  publishNotReadyAddresses: true
  selector: {{- include "darner.selector" (list . "mirror") | nindent 4 }}
  ports:
    - { name: pieces, port: {{ .Values.mirror.piecesPort }}, targetPort: pieces }
---
{{- end }}
{{- $podsPort := include "darner.podsPort" . }}
{{- if (.Values.pods).networks }}
# Leads Docker and BuildKit in a pod to the mirror of their own node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-images
  {{- include "darner.metadata" (list . "mirror") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector: {{- include "darner.selector" (list . "mirror") | nindent 4 }}
  ports:
    - { name: http, port: 80, targetPort: pods }
---
{{- end }}
{{- with .Values.models }}
{{- if .enabled }}
# Leads each pod to the mirror of its own node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-models
  {{- include "darner.metadata" (list $ "mirror") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector: {{- include "darner.selector" (list $ "mirror") | nindent 4 }}
  ports:
    - { name: http, port: 80, targetPort: models }
---
{{- end }}
{{- end }}
{{- with include "darner.ownPriorityClass" (list . "mirror") }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ . }}
  {{- include "darner.metadata" (list $ "mirror") | nindent 2 }}
value: 1000000
preemptionPolicy: Never
description: The files that Darner unpacks count as its mirror's memory. This class makes the kubelet evict other pods first.
---
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-mirror
  {{- $own := pick .Values.mirror "labels" "annotations" }}
  {{- if include "darner.mergesKeys" . }}
  {{- $_ := merge (dict "darner/merged-keys" "true") ($own.annotations | default dict) | set $own "annotations" }}
  {{- end }}
  {{- include "darner.metadata" (list . "mirror" $own) | nindent 2 }}
spec:
  {{- with pick .Values.mirror "revisionHistoryLimit" "minReadySeconds" }}{{ toYaml . | nindent 2 }}{{ end }}
  {{- if .Values.mirror.updateStrategy }}
  updateStrategy: {{- include "darner.mirrorStrategy" . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "darner.selector" (list . "mirror") | nindent 6 }}
  template:
    metadata: {{- include "darner.podMetadata" (list . "mirror") | nindent 6 }}
    spec:
      {{- include "darner.podSpec" (list . "mirror") | nindent 6 }}
      # The runtime on the node reaches the mirror over the node's own loopback, which nothing
      # outside the node can: that is the registry port's protection.
      hostNetwork: true
      # For Services. The mirror looks up registries with the node's resolv.conf, as the container runtime does.
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 60
      initContainers:
        # Only this container sees the node's /etc, and containerd's database with the settings of every container. It gives
        # the mirror its directory, and copies what the other containers need, without credentials.
        - name: init
          {{- include "darner.hostContainer" (list . "CHOWN" "SETGID" "SETUID") | nindent 10 }}
          {{- $owner := mergeOverwrite (include "darner.podSecurity" (list . "mirror") | fromYaml) (.Values.mirror.securityContext | default dict) }}
          args:
            - setup
            - init-pod
            - /var/lib/darner
            - --owner={{ int $owner.runAsUser }}:{{ int $owner.runAsGroup }}
            {{- if $configures }}
            {{- include "darner.certsDirFlags" . | nindent 12 }}
            {{- else }}
            - --root=/host
            {{- end }}
            {{- if $copies }}
            - --copy-to=/copy
            {{- end }}
            {{- if $searched }}
            - --links=/links
            {{- end }}
            {{- if $setsDiscard }}
            - --discard-layers={{ .Values.mirror.containerd.discardUnpackedLayers }}
            {{- end }}
            {{- if $roots }}
            - --choose-in=/host/containerd
            {{- end }}
            {{- if .Values.mirror.nodeTrustStore }}
            - --trust-store
            {{- end }}
            {{- if $followsTrust }}
            - --trust-store-links=/trust-store-links
            {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/darner }
            {{- if or $copies .Values.mirror.nodeTrustStore }}
            - { name: node-etc, mountPath: /host/etc, readOnly: true }
            {{- end }}
            {{- if $followsTrust }}
            - { name: trust-store-links, mountPath: /trust-store-links }
            {{- end }}
            {{- if $copies }}
            - { name: node-copy, mountPath: /copy }
            {{- end }}
            {{- if $configures }}
            - { name: node-authorities, mountPath: /run/darner-node }
            {{- end }}
            {{- if $searched }}
            - { name: node-links, mountPath: /links }
            {{- range $volume, $path := $searched }}
            - { name: {{ $volume }}, mountPath: /host{{ $path }} }
            {{- end }}
            {{- else }}
            {{- if $configures }}
            - { name: node-certs-dir, mountPath: /host/certs.d, readOnly: true }
            {{- end }}
            {{- if $setsDiscard }}
            - { name: containerd, mountPath: /host/etc/containerd }
            {{- end }}
            {{- end }}
            {{- if $roots }}
            - { name: chosen-containerd, mountPath: /host/containerd }
            {{- range $short, $_ := $roots }}
            - { name: {{ $short }}-metadata, mountPath: /host/containerd/{{ $short }}/metadata, readOnly: true }
            {{- end }}
            {{- end }}
      containers:
        - {{- include "darner.container" (list . "mirror") | nindent 10 }}
          env: {{- include "darner.environment" (list . "mirror") | nindent 12 }}
          ports:
            - { name: pieces, containerPort: {{ .Values.mirror.piecesPort }}, hostPort: {{ .Values.mirror.piecesPort }} }
            - { name: metrics, containerPort: {{ .Values.mirror.adminPort }}, hostPort: {{ .Values.mirror.adminPort }} }
            {{- with .Values.models }}
            {{- if .enabled }}
            - { name: models, containerPort: {{ .port }}, hostPort: {{ .port }} }
            {{- end }}
            {{- end }}
            {{- if (.Values.pods).networks }}
            - { name: pods, containerPort: {{ $podsPort }}, hostPort: {{ $podsPort }} }
            {{- end }}
            {{- with .Values.withoutServers }}
            {{- if include "darner.gossips" $ }}
            - { name: scheduler, containerPort: {{ .schedulerPort }}, hostPort: {{ .schedulerPort }} }
            {{- end }}
            {{- end }}
        {{- with .Values.mirror.containerd }}
        {{- if .configure }}
        # Keeps containerd configured to try the mirror first while the mirror runs.
        - name: containerd
          {{- include "darner.hostContainer" (list $) | nindent 10 }}
          args:
            - setup
            - hosts-file
            - --keep
            - --remove-at-end
            - {{ get (dict "true" "--adopt" "false" "--leave-foreign") (toString .adopt) | default "--adopt-plain" }}
            {{- include "darner.certsDirFlags" $ | nindent 12 }}
            {{- if $searched }}
            - --write-through=/host/certs.d
            {{- end }}
            - --authorities=/run/darner-node/authorities.json
            - --mirror=http://127.0.0.1:{{ $.Values.mirror.registryPort }}
            {{- if ne (get (include "darner.dottedSettings" $.Values.mirror.settings | fromJson) "registry.tls") "false" }}
            - --ca=/run/darner-ca/authority.pem
            {{- end }}
            {{- range $.Values.upstreams }}
            {{- if not (or (contains "*" .name) (eq .name "huggingface.co")) }}
            - --registry={{ .name }}
            {{- end }}
            {{- end }}
          volumeMounts:
            # The init container's copy. The node's directories that may change while the pod runs are mounted over it.
            - { name: node-copy, mountPath: /host }
            {{- if $watches }}
            {{- range $volume, $path := $searched | default (dict "containerd" "/etc/containerd") }}
            - { name: {{ $volume }}, mountPath: /host{{ $path }}, readOnly: true }
            {{- end }}
            {{- if $searched }}
            - { name: node-docker-certs-dir, mountPath: /host/etc/docker/certs.d, readOnly: true }
            {{- end }}
            {{- else if hasPrefix "/etc/" $certsDir }}
            - { name: node-certs-dir, mountPath: /host{{ $certsDir }}, readOnly: true }
            {{- end }}
            - { name: node-certs-dir, mountPath: /host/certs.d }
            - { name: node-authorities, mountPath: /run/darner-node }
            - { name: mirror-ca, mountPath: /run/darner-ca, readOnly: true }
        {{- end }}
        {{- end }}
        {{- if $fastUnpack }}
        - {{- include "darner.fastUnpackContainer" . | nindent 10 }}
        {{- end }}
      volumes:
        {{- include "darner.volumes" (list . "mirror") | nindent 8 }}
        - name: data
          hostPath: { path: {{ .Values.mirror.hostPath }}, type: DirectoryOrCreate }
        {{- if include "darner.mountsNodeEtc" . }}
        - name: node-etc
          hostPath: { path: /etc, type: Directory }
        # Often a link that leads out of /etc. An air-gapped node may have none, which means the same as an empty one.
        - name: node-dns
          hostPath: { path: /etc/resolv.conf, type: FileOrCreate }
        {{- end }}
        {{- if $followsTrust }}
        # Not inside node-links, where the init container removes every other entry.
        - name: trust-store-links
          hostPath: { path: {{ $links }}_trust-store, type: DirectoryOrCreate }
        # The init container links this to the directory of the node's CA bundle, or leaves it empty. With a type, the kubelet
        # would check it too early.
        - name: node-trust-store
          hostPath: { path: {{ $links }}_trust-store/bundle, type: "" }
        {{- end }}
        {{- if .Values.mirror.containerd.configure }}
        - name: mirror-ca
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: node-authorities
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
        - name: node-copy
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
        {{- if $searched }}
        {{- range $volume, $path := omit $searched "containerd" }}
        - name: {{ $volume }}
          hostPath: { path: {{ $path }}, type: DirectoryOrCreate }
        {{- end }}
        - name: node-links
          hostPath: { path: {{ $links }}, type: DirectoryOrCreate }
        # The init container links these two to the node's directories. With a type, the kubelet would check them too early.
        - name: node-certs-dir
          hostPath: { path: {{ $links }}/containerd/certs.d, type: "" }
        - name: node-docker-certs-dir
          hostPath: { path: {{ $links }}/etc/docker/certs.d, type: "" }
        {{- else }}
        - name: node-certs-dir
          hostPath: { path: {{ $certsDir }}, type: DirectoryOrCreate }
        {{- end }}
        {{- end }}
        {{- if $fastUnpack }}
        - name: fast-unpack
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- if not .Values.mirror.containerd.configure }}
        - name: node-copy
          emptyDir: { medium: Memory, sizeLimit: 16Mi }
        {{- end }}
        {{- range $volume, $path := include "darner.fastUnpackPaths" . | fromYaml }}
        - name: {{ $volume }}
          hostPath: { path: {{ quote $path }} }
        {{- end }}
        {{- end }}
        {{- if $roots }}
        - name: chosen-containerd
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- end }}
        {{- range $short, $path := $roots }}
        - name: {{ $short }}-content
          hostPath: { path: {{ $path }}/io.containerd.content.v1.content }
        - name: {{ $short }}-metadata
          hostPath: { path: {{ $path }}/io.containerd.metadata.v1.bolt }
        {{- end }}
        {{- if or $setsDiscard $watches }}
        - name: containerd
          hostPath: { path: /etc/containerd, type: DirectoryOrCreate }
        {{- end }}

{{- define "darner.mirrorVariables" }}
- { name: DARNER_NODE__ID, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
- { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
- { name: DARNER_PIECES__ADVERTISE, value: "[$(HOST_IP)]:{{ .Values.mirror.piecesPort }}" }
- { name: DARNER_REGISTRY__LISTEN, value: "127.0.0.1:{{ .Values.mirror.registryPort }}" }
- { name: DARNER_ADMIN__LISTEN, value: "[$(HOST_IP)]:{{ .Values.mirror.adminPort }}" }
{{- if include "darner.fastUnpacks" . }}
- { name: DARNER_RUNTIMES__FAST_UNPACK, value: /run/darner-fast-unpack/socket }
{{- end }}
{{- if .Values.mirror.nodeTrustStore }}
- { name: SSL_CERT_DIR, value: "/etc/ssl/certs:/var/lib/darner/node-authorities" }
{{- end }}
{{- with .Values.models }}
{{- if .enabled }}
- { name: DARNER_MODELS__LISTEN, value: "[$(HOST_IP)]:{{ .port }}" }
{{- end }}
{{- end }}
{{- with (.Values.pods).networks }}
- { name: DARNER_PODS__LISTEN, value: "[$(HOST_IP)]:{{ include "darner.podsPort" $ }}" }
- { name: DARNER_PODS__NETWORKS, value: {{ join "," . | quote }} }
{{- end }}
{{- end }}
