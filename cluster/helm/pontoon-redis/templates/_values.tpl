{{/* Applies value-rules.yaml, so that the chart ignores no value by accident. */}}

{{/* Prints one problem on each line. */}}
{{- define "pontoon-redis.unsupportedValues" -}}
{{- $rules := .Files.Get "value-rules.yaml" | fromYaml -}}
{{- $refused := $rules.refused -}}
{{- $known := .Values.ignoredValues | default list -}}

{{- range $feature, $sections := $rules.features -}}
{{- if (get $.Values $feature | default dict).enabled -}}
{{- $refused = merge $refused (get $rules.refusedWith $feature) -}}
{{- else -}}
{{- $known = concat $known $sections -}}
{{- end -}}
{{- end -}}

{{- if (.Values.sentinel).enabled -}}
{{- range list $refused $rules.used $rules.harmless -}}
{{- $table := . -}}
{{- range $path, $text := deepCopy . -}}
{{- if hasPrefix "master" $path -}}
{{- $twin := trimPrefix "master" $path | print "replica" -}}
{{- $_ := print (get $table $twin) " " $text | trim | set $table $twin -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- range $path, $fix := $refused -}}
{{- $value := $.Values -}}
{{- range splitList "." $path -}}
{{- $value = get (kindIs "map" $value | ternary $value dict) . -}}
{{- end -}}
{{- if $value }}
{{ $path }} is not supported. {{ $fix }}
{{- end -}}
{{- end -}}

{{- $known = concat $known (keys $refused) -}}
{{- range list $rules.used $rules.harmless -}}
{{- range $section, $names := . -}}
{{- range splitList " " $names -}}
{{- $known = print $section "." . | trimPrefix "." | append $known -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- include "pontoon-redis.unknownValues" (list (print " " (join " " $known) " ") "" .Values) -}}
{{- end }}

{{/*
Takes (list KNOWN PREFIX MAP), where KNOWN has a space on both sides of each path. An empty value
asks for nothing, but false may be a misspelled restriction.
*/}}
{{- define "pontoon-redis.unknownValues" -}}
{{- $known := first . -}}
{{- $prefix := index . 1 -}}
{{- range $name, $value := last . -}}
{{- $path := print $prefix $name -}}
{{- $isEmpty := has (toJson $value) (list "null" "\"\"" "[]" "{}") -}}
{{- if or $isEmpty (and (not (contains "." $name)) (contains (print " " $path " ") $known)) -}}
{{- else if and (kindIs "map" $value) (contains (print " " $path ".") $known) -}}
{{- include "pontoon-redis.unknownValues" (list $known (print $path ".") $value) -}}
{{- else }}
{{ $path }} is unknown. Correct its name (see the chart's values.yaml), or remove it. If only the parent chart reads it, add {{ quote $path }} to ignoredValues.
{{- end -}}
{{- end -}}
{{- end }}
