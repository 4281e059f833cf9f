{{- /* RBAC cannot say which pods an account may create, or which part of a node it may edit. These policies do. They
       run inside the API server, and apply to no other account. */}}

{{- /* A binding, and its policy up to the validations. Call with (list . "role" "resource" operations). */}}
{{- define "darner.policy" }}
{{- $root := index . 0 }}
{{- $name := printf "%s-%s" (include "darner.globalName" .) (index . 2) }}
{{- if semverCompare "<1.30.0-0" $root.Capabilities.KubeVersion.Version }}
{{- fail "Kubernetes before 1.30 cannot restrict the RBAC permissions for rollouts, unpack and startupTaint: read docs/how-to/start-faster.md, and set admissionPolicy.enabled=false to grant them in full" }}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $root (index . 1)) | nindent 2 }}
spec: { policyName: {{ $name }}, validationActions: [Deny] }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $root (index . 1)) | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [{{ index . 2 }}], operations: {{ toJson (index . 3) }} }
  matchConditions:
    - name: darner
      expression: request.userInfo.username == 'system:serviceaccount:{{ $root.Release.Namespace }}:{{ include "darner.account" . }}'
{{- end }}

{{- if dig "enabled" true (.Values.admissionPolicy | default dict) }}
{{- if or (.Values.rollouts).enabled (.Values.unpack).enabled }}
{{- include "darner.policy" (list . (.Values.withoutServers.enabled | ternary "controller" "manager") "pods" (list "CREATE" "DELETE")) }}
  variables:
    - { name: pod, expression: "request.operation == 'DELETE' ? oldObject : object" }
    - { name: spec, expression: variables.pod.spec }
  validations:
    - message: Darner may only create and delete its own pods
      expression: >-
        variables.pod.metadata.name.startsWith('darner-unpack-') && 'darner/unpack' in variables.pod.metadata.labels
    - message: Darner's pods may run nothing
      expression: >-
        !has(variables.spec.initContainers) && !has(variables.spec.runtimeClassName) && variables.spec.os.name == 'linux'
        && variables.spec.restartPolicy == 'Never' && size(variables.spec.containers) == 1
        && variables.spec.containers.all(c, has(c.command) && c.command == ['/proc/darner-only-unpacks-this-image']
        && !has(c.args) && !has(c.lifecycle) && !has(c.startupProbe) && !has(c.livenessProbe) && !has(c.readinessProbe))
    # The clouds' identity webhooks add a token to every pod of a service account.
    - message: Darner's pods may have no privileges, secrets or volumes
      expression: >-
        !has(variables.spec.hostNetwork) && !has(variables.spec.hostPID) && !has(variables.spec.hostIPC)
        && (!has(variables.spec.volumes)
        || variables.spec.volumes.all(v, has(v.projected) && v.projected.sources.all(s, has(s.serviceAccountToken))))
        && variables.spec.containers.all(c, !has(c.ports) && !has(c.envFrom) && (!has(c.env) || c.env.all(e, !has(e.valueFrom)))
        && c.securityContext.runAsNonRoot && !c.securityContext.allowPrivilegeEscalation
        && !has(c.securityContext.capabilities.add))
    - message: Darner's pods may displace no other pod
      expression: >-
        has(variables.spec.nodeName)
        && !(has(variables.spec.priorityClassName) && variables.spec.priorityClassName.startsWith('system-'))
    {{- $own := .Values.unpackPods | default dict }}
    # With a workload's labels, a pod would count for its controller, its service or its budget. Kubernetes adds those of the zone.
    - message: Darner's pods may have only the labels of unpackPods.labels and unpackPods.injectedLabels
      expression: >-
        request.operation == 'DELETE' || variables.pod.metadata.labels.all(k, k.startsWith('topology.kubernetes.io/')
        || k in {{ concat (list "darner/unpack" "sidecar.istio.io/inject") ($own.injectedLabels | default list) | toJson }}
        {{- range $key, $value := $own.labels }}
        || (k == {{ toJson $key }} && variables.pod.metadata.labels[k] == {{ toJson $value }})
        {{- end }})
    # A LimitRange may add ephemeral storage.
    - message: Darner's pods may request only unpackPods.resources
      expression: >-
        request.operation == 'DELETE' || (!has(dyn(variables.spec).resources) && !has(dyn(variables.spec).resourceClaims)
        && variables.spec.containers.all(c, [dyn(c).resources.?requests.orValue({}), dyn(c).resources.?limits.orValue({})].all(r,
        r.all(k, k == 'ephemeral-storage'
        {{- range $key := list "cpu" "memory" }}
        || (k == '{{ $key }}' && !quantity(r[k]).isGreaterThan(quantity('{{ dig "resources" $key "0" $own }}')))
        {{- end }}))))
{{- end }}
{{- if (.Values.startupTaint).enabled }}
{{- include "darner.policy" (list . "controller" "nodes" (list "UPDATE")) }}
  validations:
    - message: Darner may only remove its startup taint
      expression: >-
        object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(t, t.key != '{{ .Values.startupTaint.key }}')
        {{- range list "labels" "annotations" "ownerReferences" "finalizers" }}
        && dyn(object).metadata.?{{ . }} == dyn(oldObject).metadata.?{{ . }}
        {{- end }}
        {{- range list "unschedulable" "podCIDRs" "providerID" }}
        && object.spec.?{{ . }} == oldObject.spec.?{{ . }}
        {{- end }}
{{- end }}
{{- end }}
