{{/* A quantity of Kubernetes, such as 1500m or 2Gi, rounded down to a whole number. */}}
{{- define "spillway.whole" -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- $units := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit) | int64 }}
{{- end }}

{{/*
The number of shards if the values name one, or else nothing. The chart must not fill in a default: it cannot always tell an upgrade from an
installation, and a node refuses a number other than that of its data. Without the setting, nodes use their cluster's number.
*/}}
{{- define "spillway.namedShards" -}}
{{- if ne (default "auto" .Values.shards | toString) "auto" }}{{ int .Values.shards }}{{ end }}
{{- end }}

{{/* How many processes a node has. The chart works that out, as a pod without a limit sees all cores of its machine. */}}
{{- define "spillway.processes" -}}
{{- $v := .Values }}
{{- $count := default "auto" $v.processes }}
{{- if eq (toString $count) "auto" }}
{{- $limits := default dict (default dict $v.resources).limits }}
{{- $requests := default dict (default dict $v.resources).requests }}
{{- $count = include "spillway.whole" (coalesce $limits.cpu $requests.cpu 1) }}
{{- with $limits.memory }}{{ $count = min $count (div (include "spillway.whole" .) 536870912) }}{{ end }}
{{- end }}
{{- max 1 (min $count (include "spillway.namedShards" . | default 64) 64) }}
{{- end }}

{{/* Ports of a network policy for all processes, given the name of the first one's port. Each pod declares those that it has. */}}
{{- define "spillway.processPorts" -}}
- port: {{ .name }}
{{- range untilStep 1 (min 64 (include "spillway.namedShards" .root | default 64) | int) 1 }}
- port: {{ $.name }}-{{ . }}
{{- end }}
{{- end }}
