{{/* Helm refuses the settings that Darner refuses, because an upgrade with them would leave pods in a crash loop. The checks
     read what a pod gets: its config file, its variables and its flags. So one rule covers a value, `env` and `settings`.
     A template named darner.…Faults prints one line for each fault. */}}

{{- define "darner.checkSettings" -}}
{{- $rules := include "darner.rules" . | fromJson -}}
{{- $faults := list -}}
{{- range $role := include "darner.roles" . | fromJsonArray -}}
{{- $faults = include "darner.roleFaults" (list $ $role $rules) | splitList "\n" | concat $faults -}}
{{- end -}}
{{- with $faults | compact | uniq }}{{ fail (print "Darner would not start with these values:\n" (join "\n" .)) }}{{ end -}}
{{- end }}

{{/* All of _formats.tpl and files/setting-types.json, in JSON. */}}
{{- define "darner.rules" -}}
{{- $syntax := include "darner.syntax" . | fromJson -}}
{{- $settings := include "darner.settingLimits" . | fromYaml -}}
{{- range $name, $type := .Files.Get "files/setting-types.json" | fromJson -}}
{{- $_ := set $settings $name (set (get $settings $name | default dict) "type" $type) -}}
{{- end -}}
{{ dict "syntax" $syntax "formats" (include "darner.formats" $syntax | fromYaml) "settings" $settings | toJson }}
{{- end }}

{{/* Call with (list . "role" rules). The templates below share $pod. Its `values` are the settings by their dotted names, with nil
     where only the cluster knows the value. Its `sources` say where the user wrote each. */}}
{{- define "darner.roleFaults" -}}
{{- $pod := dict "root" (index . 0) "role" (index . 1) "rules" (index . 2) "values" dict "sources" dict -}}
{{- include "darner.readFile" $pod -}}
{{- include "darner.readVariables" $pod -}}
{{- include "darner.readFlags" $pod -}}
{{- $faults := "" -}}
{{- range $name := keys $pod.values | sortAlpha -}}
{{- $faults = include "darner.settingFaults" (list $pod $pod.values $name $name (get $pod.sources $name)) | print $faults -}}
{{- end -}}
{{- /* The rules for combinations rely on valid values. */ -}}
{{- $faults -}}
{{- if not $faults }}{{ include "darner.combinationFaults" $pod }}{{ end -}}
{{- end }}

{{- define "darner.fault" }}
{{ regexReplaceAll `//[^/"]*@` (join "" .) "//…@" }}
{{- end }}

{{/* Helm 3.14 has no fromToml, but darner.settings writes each value on one line, in JSON. */}}
{{- define "darner.readFile" -}}
{{- $section := "" -}}
{{- $entry := dict -}}
{{- range $line := include "darner.settings" (list .root .role) | splitList "\n" -}}
{{- if hasPrefix "[" $line -}}
  {{- $section = trimAll "[]" $line -}}
  {{- if hasPrefix "[[" $line -}}
    {{- $entry = dict -}}
    {{- include "darner.override" (list $ $section (append (get $.values $section | default list) $entry) "") -}}
  {{- end -}}
{{- else if contains " = " $line -}}
  {{- $key := regexFind `^\w+(\."([^"\\]|\\.)*")?` $line -}}
  {{- $value := trimPrefix (print $key " = ") $line | printf "[%s]" | fromJsonArray | first -}}
  {{- if hasKey $.values $section -}}
    {{- $_ := set $entry $key $value -}}
  {{- else if contains "." $key -}}
    {{- $parts := splitn "." 2 $key -}}
    {{- include "darner.overrideLabel" (list $ (print $section "." $parts._0) (trimAll `"` $parts._1) $value "") -}}
  {{- else -}}
    {{- include "darner.override" (list $ (print $section "." $key | trimPrefix ".") $value "") -}}
  {{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.readVariables" -}}
{{- $own := dict -}}
{{- range (index .root.Values .role).env }}{{ $_ := set $own .name (printf "%s in %s.env" .name $.role) }}{{ end -}}
{{- $variables := dict -}}
{{- range include "darner.roleVariables" (list .root .role) | fromYamlArray -}}
{{- if hasPrefix "DARNER_" .name }}{{ $_ := set $variables .name (hasKey . "valueFrom" | ternary nil (.value | default "")) }}{{ end -}}
{{- end -}}
{{- range $variable, $text := omit $variables "DARNER_API_URL" "DARNER_API_TOKEN" "DARNER_API_TOKEN_FILE" -}}
{{- $name := eq $variable "DARNER_LOG" | ternary "log.filter" (trimPrefix "DARNER_" $variable | lower | replace "__" ".") -}}
{{- if hasKey $.rules.settings (splitList "." $name | first) -}}
  {{- include "darner.readText" (list $ $name $text (get $own $variable)) -}}
{{- else -}}
  {{- /* Darner ignores a variable that resembles no setting. */ -}}
  {{- range $setting, $_ := $.rules.settings -}}
  {{- if eq (replace "." "_" $setting) $name -}}
  {{- include "darner.fault" (list (get $own $variable) " is no setting: write DARNER_" (upper $setting | replace "." "__")) -}}
  {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "darner.readFlags" -}}
{{- $values := index .root.Values .role -}}
{{- range $name, $text := include "darner.dottedSettings" $values.settings | fromJson -}}
{{- if kindIs "string" $text }}{{ include "darner.readText" (list $ $name $text (print $.role ".settings." $name)) }}{{ end -}}
{{- end -}}
{{- range $name, $_ := include "darner.dottedFiles" $values.files | fromJson -}}
{{- include "darner.readText" (list $ $name (print "/etc/darner-files/" $name) (print $.role ".files." $name)) -}}
{{- end -}}
{{- end }}

{{/* Reads a variable or a flag. Call with (list $pod "name" text "source"). */}}
{{- define "darner.readText" -}}
{{- $pod := index . 0 }}{{ $name := index . 1 }}{{ $value := index . 2 }}{{ $source := index . 3 -}}
{{- $type := dig $name "type" "" $pod.rules.settings -}}
{{- $path := splitList "." $name -}}
{{- $parent := initial $path | join "." -}}
{{- $parentType := dig $parent "type" "" $pod.rules.settings -}}
{{- if kindIs "string" $value -}}
  {{- /* Kubernetes replaces $(NAME). Any address can stand for that of the node or the pod. */ -}}
  {{- $value = trim $value | replace "$(HOST_IP)" "192.0.2.1" | replace "$(POD_IP)" "192.0.2.1" -}}
  {{- $value = regexReplaceAll `^"([^"]*)"$|^'([^']*)'$` $value "${1}${2}" -}}
  {{- if or (contains "$(" $value) (contains `"""` $value) (contains "'''" $value) -}}
    {{- $value = first list -}}
  {{- else if eq $parentType "table" -}}
  {{- else if and (regexMatch `^\s*[\[{]` $value) (not (regexMatch `^\[[[:xdigit:]:.]+\]:` $value)) -}}
    {{- $parsed := include "darner.tomlAsJson" $value | printf `{"value":%s}` | fromJson -}}
    {{- if $parsed.Error }}{{ include "darner.fault" (list $source ` is not TOML: write a list as ["a", "b"], with the quotes`) }}{{ end -}}
    {{- $value = $parsed.value -}}
  {{- else if eq $type "list" -}}
    {{- $value = regexSplit `\s*,\s*` (trim $value) -1 | compact -}}
  {{- else if and (eq $type "table") (regexMatch `^(([^,]*=[^,]*|\s*)(,|$))*$` $value) -}}
    {{- $labels := dict -}}
    {{- range regexFindAll `[^,]*=[^,]*` $value -1 }}{{ $pair := splitn "=" 2 . }}{{ $_ := set $labels (trim $pair._0) (trim $pair._1) }}{{ end -}}
    {{- $value = $labels -}}
  {{- end -}}
{{- end -}}
{{- if eq $parentType "table" -}}
  {{- include "darner.overrideLabel" (list $pod $parent (last $path) $value $source) -}}
{{- else if eq $parentType "sections" -}}
  {{- include "darner.fault" (list $source " is part of a list: set " $parent ` as a whole, as in '[{ key = "value" }]'`) -}}
{{- else if and (eq $type "section") (kindIs "map" $value) -}}
  {{- range keys $pod.values }}{{ if hasPrefix (print $name ".") . }}{{ $_ := unset $pod.values . }}{{ end }}{{ end -}}
  {{- range $key, $inner := $value }}{{ include "darner.override" (list $pod (print $name "." $key) $inner (print $source "." $key)) }}{{ end -}}
{{- else -}}
  {{- include "darner.override" (list $pod $name $value $source) -}}
{{- end -}}
{{- end }}

{{/* An inline TOML list or table in JSON. Invalid TOML gives invalid JSON. */}}
{{- define "darner.tomlAsJson" -}}
{{- $tokens := list -}}
{{- range regexFindAll `"([^"\\]|\\.)*"|'[^']*'|#.*|[\w-]+\s*=|[\w+.-]+|\S` . -1 -}}
{{- $token := . -}}
{{- if hasPrefix "'" . }}{{ $token = trimAll "'" . | toJson -}}
{{- else if hasPrefix "#" . }}{{ $token = "" -}}
{{- else if eq . "=" }}{{ $token = ":" -}}
{{- else if eq . ":" "null" }}{{ $token = "invalid" -}}
{{- else if hasSuffix "=" . }}{{ $token = trimSuffix "=" . | trim | printf "%q:" -}}
{{- else if not (hasPrefix `"` .) }}{{ $token = replace "_" "" . | trimPrefix "+" -}}
{{- end -}}
{{- if and (eq . "]" "}") (eq (last $tokens) ",") }}{{ $tokens = initial $tokens }}{{ end -}}
{{- with $token }}{{ $tokens = append $tokens . }}{{ end -}}
{{- end -}}
{{ join " " $tokens }}
{{- end }}

{{/* Call with (list $pod "name" value "source"). The source is empty for what the chart sets. */}}
{{- define "darner.override" -}}
{{- $pod := index . 0 }}{{ $name := index . 1 -}}
{{- $ofChart := dig $name "value" (print "the setting " $name) $pod.rules.settings | replace "ROLE" $pod.role -}}
{{- $_ := set $pod.values $name (index . 2) -}}
{{- $_ := set $pod.sources $name (index . 3 | default $ofChart) -}}
{{- end }}

{{/* Call with (list $pod "name" "label" value "source"). */}}
{{- define "darner.overrideLabel" -}}
{{- $labels := get (index . 0).values (index . 1) -}}
{{- $labels = set (kindIs "map" $labels | ternary $labels dict) (index . 2) (index . 3) -}}
{{- include "darner.override" (list (index . 0) (index . 1) $labels (index . 4)) -}}
{{- end }}

{{/* The faults of one setting. Call with (list $pod table "key in the table" "name" "source"). */}}
{{- define "darner.settingFaults" -}}
{{- $pod := index . 0 }}{{ $value := index (index . 1) (index . 2) }}{{ $name := index . 3 }}{{ $source := index . 4 -}}
{{- $rule := get $pod.rules.settings $name | default dict -}}
{{- $kind := get (dict "list" "slice" "sections" "slice" "table" "map" "section" "map") ($rule.type | default "") -}}
{{- if not $rule -}}
  {{- $hint := regexMatch `labels\..*\.` $name | ternary `write labels with dots in one text, as in labels: "example.com/pool=gpu"` "see docs/reference/settings.md" -}}
  {{- include "darner.fault" (list $source " is no setting: " $hint) -}}
{{- else if kindIs "invalid" $value -}}
{{- else if ne $kind (has (kindOf $value) (list "slice" "map") | ternary (kindOf $value) "") -}}
  {{- $expected := get (dict "slice" "a list" "map" "keys with values") $kind | default (print "a single " $rule.type) -}}
  {{- include "darner.fault" (list $source " has " (toJson $value) ": write " $expected) -}}
{{- else if and $rule.items (gt (len $value) (int $rule.items)) -}}
  {{- include "darner.fault" (list $source " has " (len $value) " items: write at most " $rule.items) -}}
{{- else if eq $rule.type "sections" -}}
  {{- range $index, $entry := $value }}{{ include "darner.entryFaults" (list $pod $entry $name (printf "%s[%d]" $source $index)) }}{{ end -}}
{{- else if eq $rule.type "table" -}}
  {{- $count := 0 -}}
  {{- range $key, $text := $value -}}
  {{- if $text -}}
    {{- $count = add1 $count -}}
    {{- if or (not $key) (not (kindIs "string" $text)) (gt (max (len $key) (len (toString $text))) 128) -}}
    {{- include "darner.fault" (list $source " has the label " (quote $key) ": write a key and a text of 1 to 128 bytes each") -}}
    {{- end -}}
  {{- end -}}
  {{- end -}}
  {{- if gt $count 32 }}{{ include "darner.fault" (list $source " makes " $count " labels: write at most 32") }}{{ end -}}
{{- else -}}
  {{- range $kind | empty | ternary (list $value) $value -}}
  {{- include "darner.textFaults" (list $pod (kindIs "string" . | ternary . (toJson .)) $rule $source) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The faults of the keys of one upstream, route or pin. Call with (list $pod entry "section" "source"). */}}
{{- define "darner.entryFaults" -}}
{{- $pod := index . 0 }}{{ $entry := index . 1 }}{{ $section := index . 2 }}{{ $source := index . 3 -}}
{{- if kindIs "map" $entry -}}
  {{- range $key, $_ := $entry -}}
  {{- $name := print $section "." $key -}}
  {{- include "darner.settingFaults" (list $pod $entry $key $name (print $source "." (dig $name "value" $key $pod.rules.settings))) -}}
  {{- end -}}
  {{- range $name, $rule := $pod.rules.settings -}}
  {{- if and $rule.required (hasPrefix $section $name) (not (get $entry (ext $name | trimPrefix "."))) -}}
  {{- include "darner.fault" (list $source (ext $name) " is missing") -}}
  {{- end -}}
  {{- end -}}
{{- else -}}
  {{- include "darner.fault" (list $source ` is no table: write a text such as '[{ key = "value" }]'`) -}}
{{- end -}}
{{- end }}

{{/* The fault of a single value, or of an item of a list. Call with (list $pod "text" rule "source"). */}}
{{- define "darner.textFaults" -}}
{{- $text := index . 1 }}{{ $rule := index . 2 -}}
{{- $advice := "" -}}
{{- range get (index . 0).rules.formats ($rule.format | default $rule.type) | default list -}}
{{- if and (not $advice) (or (not .if) (regexMatch .if $text)) -}}
{{- if or (and .is (not (regexMatch .is $text))) (and .not (regexMatch .not $text)) (and .bytes (gt (len $text) (int .bytes))) -}}
{{- $advice = .advice -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and (not $advice) (has $rule.type (list "number" "size" "rate" "time")) -}}
  {{- $amount := include (print "darner.amountOf." $rule.type) $text | float64 -}}
  {{- $isTime := eq $rule.type "time" -}}
  {{- if and $isTime (lt $amount 0.0) }}{{ $advice = "write the fraction in a smaller unit" -}}
  {{- else if and $isTime (gt $amount 31622400.0) }}{{ $advice = "write at most a year" -}}
  {{- else if and $rule.positive (eq $amount 0.0) }}{{ $advice = "write more than zero" -}}
  {{- else if and $rule.min (lt $amount $rule.min) }}{{ $advice = print "write at least " $rule.min ($isTime | ternary "s" "") -}}
  {{- else if and $rule.max (gt $amount $rule.max) }}{{ $advice = print "write at most " $rule.max -}}
  {{- end -}}
{{- end -}}
{{- with $advice }}{{ include "darner.fault" (list (index $ 3) " has " (quote $text) ": " .) }}{{ end -}}
{{- end }}

{{- define "darner.amountOf.number" }}{{ regexFind `-?\d+` . }}{{ end }}

{{- define "darner.amountOf.size" }}{{ include "darner.bytes" . }}{{ end }}

{{- define "darner.amountOf.rate" -}}
{{- $size := regexReplaceAll `(?i)(bit|bps|/).*` . "" -}}
{{ div (include "darner.bytes" $size) (regexMatch `(?i)bit|bps` . | ternary 8 1) }}
{{- end }}

{{/* Seconds. Negative for a fraction of an hour or more that is no whole second, which Darner refuses. */}}
{{- define "darner.amountOf.time" -}}
{{- $units := dict "n" 1e-9 "u" 1e-6 "µ" 1e-6 "ms" 1e-3 "mil" 1e-3 "s" 1 "m" 60 "h" 3600 "d" 86400 "w" 604800 "mo" 2630016 "y" 31557600 -}}
{{- $sum := 0.0 -}}
{{- $isExact := true -}}
{{- range regexFindAll `[\d.]+\pL+` (regexReplaceAll `\s` . "") -1 -}}
{{- $unit := regexReplaceAll `([\d.])M$` . "${1}mo" | lower | regexFind `ms|mil|mo|\pL` | get $units -}}
{{- $seconds := mulf (regexFind `[\d.]+` .) $unit -}}
{{- if and (ge (float64 $unit) 3600.0) (ne $seconds (floor $seconds)) }}{{ $isExact = false }}{{ end -}}
{{- $sum = addf $sum $seconds -}}
{{- end -}}
{{ $isExact | ternary $sum -1 }}
{{- end }}
