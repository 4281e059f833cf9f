{{/* How the mirrors fit onto the cluster's nodes. */}}

{{/* The distributions whose directories the pods mount, as a list in JSON. */}}
{{- define "darner.distributions" -}}
{{ include "darner.chosen" (list . "distributions") | splitList " " | compact | toJson }}
{{- end }}

{{/* mirror.containerd.certsDir. The restricted profile does not search, which takes four more host paths. */}}
{{- define "darner.certsDir" -}}
{{- $value := .Values.mirror.containerd.certsDir -}}
{{- if and (eq $value "auto") (include "darner.isRestricted" .) -}}
{{- $directories := include "darner.containerdDirectories" . | fromYaml -}}
{{ or $directories.k3s $directories.rke2 $directories.containerd }}/certs.d
{{- else -}}
{{ $value }}
{{- end -}}
{{- end }}

{{/* The directories of containerd's settings in which the sidecar looks without a certsDir: YAML, by the names of their volumes. */}}
{{- define "darner.containerdDirectories" -}}
containerd: /etc/containerd
{{- range without (include "darner.distributions" . | fromJsonArray) "k0s" }}
{{ . }}: /var/lib/rancher/{{ . }}/agent/etc/containerd
{{- end }}
{{- end }}

{{/* Not empty if mirrors check the sidecar's copy of the settings in /etc/containerd, to warn before the first pull. */}}
{{- define "darner.watchesContainerd" -}}
{{- $certsDir := include "darner.certsDir" . -}}
{{- if and .Values.mirror.containerd.configure (or (eq $certsDir "auto") (hasPrefix "/etc/containerd/" $certsDir)) -}}true{{- end -}}
{{- end }}

{{/* Not empty if a mirror's pod has volumes in the node's /etc, which a policy for host paths may forbid. */}}
{{- define "darner.mountsNodeEtc" -}}
{{- if or .Values.mirror.nodeTrustStore .Values.mirror.containerd.configure (include "darner.fastUnpacks" .) -}}true{{- end -}}
{{- end }}

{{/* The flags that tell the init container and the sidecar where the node's files are. */}}
{{- define "darner.certsDirFlags" -}}
- --root=/host
{{- if eq (include "darner.certsDir" .) "auto" }}
- --find-certs-dir
{{- else }}
- --certs-dir=/host/certs.d
- --node-certs-dir={{ include "darner.certsDir" . }}
{{- end }}
{{- if include "darner.watchesContainerd" . }}
- --copy-to=/run/darner-node/root
{{- end }}
{{- end }}

{{/* Where containerd may keep its data: YAML, by short names. Each pod chooses for its node. By these names, a mirror
     sees whether its node's runtime is among them. */}}
{{- define "darner.containerdRoots" -}}
{{- with .Values.mirror.containerd.root -}}
{{- if eq . "auto" -}}
{{- $distributions := include "darner.distributions" $ | fromJsonArray -}}
{{- if not (and $distributions (include "darner.isRestricted" $)) }}
containerd: /var/lib/containerd
{{- end }}
{{- range $distributions }}
{{ . }}: {{ eq . "k0s" | ternary "/var/lib/k0s" (printf "/var/lib/rancher/%s/agent" .) }}/containerd
{{- end }}
{{- else -}}
custom: {{ quote . }}
{{- end -}}
{{- end -}}
{{- end }}

{{/* The labels of nodes that run no DaemonSet, in YAML. */}}
{{- define "darner.virtualNodes" -}}
eks.amazonaws.com/compute-type: fargate
type: virtual-kubelet
{{- end }}

{{/* mirror.affinity, with each of its terms narrowed to real nodes. */}}
{{- define "darner.mirrorAffinity" -}}
{{- $affinity := deepCopy (.Values.mirror.affinity | default dict) -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $terms := (get ($affinity.nodeAffinity | default dict) $required | default dict).nodeSelectorTerms | default (list dict) -}}
{{- range $term := $terms -}}
{{- range $key, $value := include "darner.virtualNodes" nil | fromYaml -}}
{{- $_ := append ($term.matchExpressions | default list) (dict "key" $key "operator" "NotIn" "values" (list $value)) | set $term "matchExpressions" -}}
{{- end -}}
{{- end -}}
{{ mergeOverwrite $affinity (dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms))) | toYaml }}
{{- end }}

{{/* mirror.updateStrategy. A mirror that waits for room on a full node counts against maxUnavailable, and would stop the
     upgrade of all others. So their number is added, where Helm can look into the cluster. */}}
{{- define "darner.mirrorStrategy" -}}
{{- $strategy := deepCopy .Values.mirror.updateStrategy -}}
{{- $allowed := ($strategy.rollingUpdate).maxUnavailable -}}
{{- $installed := lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-mirror" (include "darner.name" .)) -}}
{{- $waiting := 0 -}}
{{- if and $allowed (dig "status" "numberUnavailable" 0 $installed) -}}
{{- range $pod := (lookup "v1" "Pod" .Release.Namespace "").items -}}
{{- range .metadata.ownerReferences -}}
{{- if and (eq .uid $installed.metadata.uid) (not $pod.spec.nodeName) }}{{ $waiting = add1 $waiting }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $waiting -}}
{{- if hasSuffix "%" (toString $allowed) -}}
{{- $allowed = divf (mul (trimSuffix "%" $allowed) $installed.status.desiredNumberScheduled) 100 | ceil -}}
{{- end -}}
{{- $_ := set $strategy.rollingUpdate "maxUnavailable" (add $allowed $waiting) -}}
{{- end -}}
{{ toYaml $strategy }}
{{- end }}

{{/* Not empty if a Node, the argument, runs no DaemonSet. */}}
{{- define "darner.isVirtual" -}}
{{- range $key, $value := include "darner.virtualNodes" nil | fromYaml -}}
{{- if eq (dig "metadata" "labels" $key "" $) $value }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* pods.port. An upgrade with --reuse-values lacks the default. */}}
{{- define "darner.podsPort" -}}
{{ (.Values.pods).port | default 7428 }}
{{- end }}
