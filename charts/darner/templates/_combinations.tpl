{{/* The rules that involve several settings. Call each with the $pod of darner.roleFaults. */}}

{{- define "darner.combinationFaults" -}}
{{- /* envFrom may supply a setting that seems to be missing. */ -}}
{{- $_ := set . "hasEnvFrom" (not (empty (index .root.Values .role).envFrom)) -}}
{{- include "darner.registryFaults" . -}}
{{- include "darner.listenerFaults" . -}}
{{- include "darner.identityFaults" . -}}
{{- include "darner.pairFaults" . -}}
{{- include "darner.gossipFaults" . -}}
{{- include "darner.upstreamFaults" . -}}
{{- include "darner.pinFaults" . -}}
{{- end }}

{{- define "darner.registryFaults" -}}
{{- $values := .values -}}
{{- $private := get $values "store.private_capacity" | toString -}}
{{- if and (get $values "registry.open_in_outage") (regexMatch `\d` $private) (eq (include "darner.bytes" $private) "0") -}}
{{- include "darner.fault" (list (get .sources "registry.open_in_outage") " needs a store for private content: remove " (get .sources "store.private_capacity")) -}}
{{- end -}}
{{- $logins := get $values "registry.logins" | default list -}}
{{- $isExposed := not (regexMatch .rules.syntax.loopback (get $values "registry.listen" | default "127.0.0.1")) -}}
{{- if and $logins $isExposed (eq (dig "registry.tls" false $values | toString) "false") -}}
{{- include "darner.fault" (list (get .sources "registry.logins") " asks for passwords in plain text: set registry.tls, or listen on loopback") -}}
{{- end -}}
{{- /* A manager's rules may add the registries of the logins later. */ -}}
{{- $needed := dict "registry.default_upstream" (get $values "registry.default_upstream" | list | compact) "registry.logins" (hasKey $values "manager.address" | ternary list $logins) -}}
{{- if and (dig "upstream" list $values | kindIs "slice") (not .hasEnvFrom) -}}
  {{- $known := list .rules.syntax.builtIn -}}
  {{- range $values.upstream -}}
  {{- $known = lower .name | regexQuoteMeta | printf "^%s$" | replace `^\*` "^.+" | replace `\*` "[^.]+" | append $known -}}
  {{- end -}}
  {{- range $setting, $names := $needed -}}
  {{- range $names -}}
  {{- if not (regexMatch (join "|" $known) (lower .)) -}}
  {{- include "darner.fault" (list (get $.sources $setting) " has " (quote .) ", which is not built in: add it to upstreams") -}}
  {{- end -}}
  {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.listenerFaults" -}}
{{- $names := get (dict "manager" (list "manager.listen" "manager.api_listen") "scheduler" (list "scheduler.listen") "controller" list) .role -}}
{{- if has .role (list "mirror" "seed") -}}
{{- $names = list "registry.listen" "proxy.listen" "models.listen" "pods.listen" "relay.listen" "pieces.listen" -}}
{{- if eq (get .values "gossip.enabled" | toString) "true" }}{{ $names = append $names "scheduler.listen" }}{{ end -}}
{{- end -}}
{{- $defaults := dict "registry.listen" "127.0.0.1:7420" "scheduler.listen" "[::]:7422" -}}
{{- $earlier := list -}}
{{- range $name := append $names "admin.listen" -}}
{{- with dig $name (get $defaults $name) $.values -}}
  {{- $port := regexFind `\d+$` . | atoi -}}
  {{- $host := regexReplaceAll `:\d+$` . "" | trimAll "[]" -}}
  {{- $source := get $.sources $name | default $name -}}
  {{- range $earlier -}}
  {{- $hosts := list $host .host -}}
  {{- $overlap := or (eq $host .host) (has "::" $hosts) (and (has "0.0.0.0" $hosts) (not (contains ":" (join "" $hosts)))) -}}
  {{- if and $port (eq $port .port) $overlap -}}
  {{- include "darner.fault" (list .source " and " $source " both use port " $port " of the " $.role ": change one of them") -}}
  {{- end -}}
  {{- end -}}
  {{- $earlier = append $earlier (dict "host" $host "port" $port "source" $source) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.identityFaults" -}}
{{- $values := .values -}}
{{- $insecure := dig "identity.insecure" false $values | toString -}}
{{- $keys := pick $values "identity.cluster_key_file" "identity.cluster_key_secret" -}}
{{- if and $keys (eq $insecure "true") -}}
{{- include "darner.fault" (list (get .sources "identity.insecure") " excludes a cluster key: set identity.insecure for the whole chart") -}}
{{- end -}}
{{- if and (eq $insecure "false") (not .hasEnvFrom) -}}
  {{- if and (has .role (list "mirror" "seed" "scheduler")) (not $keys) (not (pick $values "identity.certificate" "manager.address")) -}}
  {{- include "darner.fault" (list (get .sources "identity.insecure") " leaves the " .role " without an identity: set identity.insecure for the whole chart") -}}
  {{- end -}}
  {{- $api := get $values "manager.api_listen" -}}
  {{- if and (eq .role "manager") $api (not (regexMatch .rules.syntax.loopback $api)) (not (hasKey $values "manager.api_certificate")) -}}
  {{- include "darner.fault" (list (get .sources "manager.api_listen") " exposes the API in plain text: set console.tlsSecret") -}}
  {{- end -}}
{{- end -}}
{{- with $scheme := get (dict "true" "http:" "false" "https:") $insecure -}}
  {{- range $name, $urls := pick $values "manager.address" "scheduler.addresses" -}}
  {{- range kindIs "slice" $urls | ternary $urls (list $urls) | compact -}}
  {{- if not (trim . | lower | hasPrefix $scheme) -}}
  {{- include "darner.fault" (list (get $.sources $name) " has " (quote .) ": write " $scheme "//, since identity.insecure is " $insecure) -}}
  {{- end -}}
  {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* For each setting, those that it needs and those that it excludes, in YAML. */}}
{{- define "darner.pairs" -}}
relay.listen: { needs: [relay.key_file], excludes: [relay.address] }
relay.address: { needs: [relay.key_file] }
pods.listen: { needs: [pods.networks] }
proxy.ca_certificate: { needs: [proxy.ca_key] }
proxy.ca_key: { needs: [proxy.ca_certificate] }
manager.api_certificate: { needs: [manager.api_key] }
manager.api_key: { needs: [manager.api_certificate] }
manager.database: { excludes: [manager.postgres_url_file] }
oidc.issuer: { needs: [oidc.client_id, oidc.public_url] }
oidc.client_id: { needs: [oidc.issuer] }
oidc.public_url: { needs: [oidc.issuer] }
identity.certificate: { needs: [identity.key, identity.ca] }
identity.key: { needs: [identity.certificate] }
identity.cluster_key_file: { excludes: [identity.certificate, identity.token_file, identity.pod_token_file, identity.cluster_key_secret] }
identity.cluster_key_secret: { excludes: [identity.certificate, identity.token_file, identity.pod_token_file] }
{{- end }}

{{- define "darner.pairFaults" -}}
{{- range $name, $pair := include "darner.pairs" . | fromYaml -}}
{{- if hasKey $.values $name -}}
  {{- range ternary list $pair.needs $.hasEnvFrom -}}
  {{- if eq (dig . list $.values | toJson) "[]" }}{{ include "darner.fault" (list (get $.sources $name) " needs the setting " . " too") }}{{ end -}}
  {{- end -}}
  {{- range $pair.excludes -}}
  {{- if hasKey $.values . }}{{ include "darner.fault" (list (get $.sources $name) " and " (get $.sources .) " exclude each other: remove one") }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.gossipFaults" -}}
{{- $bytes := 0 -}}
{{- range $key, $text := get .values "node.labels" | default dict }}{{ if $text }}{{ $bytes = add $bytes (len $key) (len $text) }}{{ end }}{{ end -}}
{{- if and (has .role (list "mirror" "seed")) (eq (get .values "gossip.enabled" | toString) "true") (gt $bytes 512) -}}
{{- include "darner.fault" (list (get .sources "node.labels") " makes " $bytes " bytes of labels: gossip carries at most 512") -}}
{{- end -}}
{{- end }}

{{- define "darner.upstreamFaults" -}}
{{- $names := list -}}
{{- range $index, $entry := .values.upstream -}}
{{- $source := printf "%s[%d]" $.sources.upstream $index -}}
{{- $name := lower .name -}}
{{- if has $name $names }}{{ include "darner.fault" (list $source " repeats the name " $name ": merge the entries") }}{{ end -}}
{{- $names = append $names $name -}}
{{- if contains "*" $name -}}
  {{- $refused := pick . "url" "mirrors" "open_repositories" | keys -}}
  {{- if .cloud_identity }}{{ $refused = append $refused "cloud_identity" }}{{ end -}}
  {{- if eq $name "*" }}{{ $refused = pick . "token_service" "client_cert_file" "username" | keys | concat $refused }}{{ end -}}
  {{- range sortAlpha $refused }}{{ include "darner.fault" (list $source "." . " is not for the name " $name ": name the registry in full") }}{{ end -}}
{{- else -}}
  {{- if hasKey . "private" }}{{ include "darner.fault" (list $source ".private is only for a name with *: remove it") }}{{ end -}}
  {{- if not (or .url (regexMatch $.rules.syntax.builtIn $name)) }}{{ include "darner.fault" (list $source ".url is missing, and " $name " is not built in") }}{{ end -}}
  {{- $urls := concat (list (print "//" $name) .url) (.mirrors | default list) | compact | join " " | lower -}}
  {{- if and .cloud_identity (not (regexMatch (printf `^//%s( |$)| https?://%s(:\d+)?(/| |$)` $.rules.syntax.cloud $.rules.syntax.cloud | replace ".+" "[^ /]+" | replace ".*" "[^ /]*") $urls)) -}}
  {{- include "darner.fault" (list $source ".cloud_identity is only for ECR, Artifact Registry and ACR: remove it") -}}
  {{- end -}}
{{- end -}}
{{- range $one, $other := dict "username" "password_file" "client_cert_file" "client_key_file" -}}
{{- if ne (hasKey $entry $one) (hasKey $entry $other) }}{{ include "darner.fault" (list $source " needs both " $one " and " $other) }}{{ end -}}
{{- end -}}
{{- if and .open_repositories (not (or .username .credentials_file .credential_helper .cloud_identity)) -}}
{{- include "darner.fault" (list $source ".open_repositories needs credentials: set username and password, credentials, credential_helper or cloud_identity") -}}
{{- end -}}
{{- range $text := .open_repositories -}}
  {{- $text = toString $text -}}
  {{- if eq $name "huggingface.co" }}{{ $text = trimPrefix "hf://" $text | lower }}{{ end -}}
  {{- if hasPrefix (print $name "/") $text }}{{ include "darner.fault" (list $source ".open_repositories has " (quote $text) ": remove the registry's name") }}{{ end -}}
  {{- include "darner.textFaults" (list $ $text (dict "type" "list" "format" "repositories") (print $source ".open_repositories")) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.pinFaults" -}}
{{- $names := list -}}
{{- range $index, $_ := .values.pin -}}
{{- $source := printf "%s[%d]" $.sources.pin $index -}}
{{- if has .name $names }}{{ include "darner.fault" (list $source " repeats the name " .name ": rename it") }}{{ end -}}
{{- $names = append $names .name -}}
{{- if and .unpack .platform }}{{ include "darner.fault" (list $source " has both unpack and platform: remove platform, since each runtime pulls its own") }}{{ end -}}
{{- if and (not .unpack) (or .namespace .pull_secrets .service_account) -}}
{{- include "darner.fault" (list $source " has a namespace, pullSecrets or a serviceAccount: set unpack, or remove them") -}}
{{- end -}}
{{- end -}}
{{- end }}
