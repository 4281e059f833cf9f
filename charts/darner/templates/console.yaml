{{- with .Values.console }}
{{- if and .tlsSecret (not $.Values.withoutServers.enabled) }}
{{- $name := printf "%s-console" (include "darner.name" $) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ "console" .service) | nindent 2 }}
spec:
  type: {{ .service.type }}
  selector: {{- include "darner.selector" (list $ "manager") | nindent 4 }}
  ports:
    - { name: https, port: 443, targetPort: api, appProtocol: https }
{{- if .ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  {{- $annotations := merge dict (.ingress.annotations | default dict) (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
  {{- include "darner.metadata" (list $ "console" (dict "annotations" $annotations)) | nindent 2 }}
spec:
  {{- with .ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls:
    - { hosts: [{{ .host | quote }}], secretName: {{ .tlsSecret | quote }} }
  rules:
    - host: {{ .host | quote }}
      http:
        paths:
          - { path: /, pathType: Prefix, backend: { service: { name: {{ $name }}, port: { name: https } } } }
{{- end }}
{{- with .gateway.parentRefs }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ "console") | nindent 2 }}
spec:
  parentRefs: {{- toYaml . | nindent 4 }}
  hostnames: [{{ $.Values.console.host | quote }}]
  rules:
    - backendRefs: [{ name: {{ $name }}, port: 443 }]
---
# The manager speaks TLS to the gateway, too.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata:
  name: {{ $name }}
  {{- include "darner.metadata" (list $ "console") | nindent 2 }}
spec:
  targetRefs: [{ group: "", kind: Service, name: {{ $name }} }]
  validation:
    hostname: {{ $.Values.console.host | quote }}
    {{- with $.Values.console.gateway.caConfigMap }}
    caCertificateRefs: [{ group: "", kind: ConfigMap, name: {{ . | quote }} }]
    {{- else }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
