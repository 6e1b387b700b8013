{{- $i := include "spillway.ingestValues" . | fromJson }}
{{- if $i.enabled }}
{{ include "spillway.deployment" (dict "root" . "name" "ingest" "of" $i "program" (include "spillway.ingestProgram" . | fromYaml)) }}
{{- include "spillway.programNetworkPolicy" (dict "root" . "name" "ingest" "egress" $i.egress) }}
{{- end }}

{{/* The values under `ingest`, as JSON. `helm upgrade --reuse-values` from a release without them brings no defaults, so they stand here, too. */}}
{{- define "spillway.ingestValues" -}}
{{- $given := deepCopy (default dict .Values.ingest) }}
{{- $defaults := dict "replicas" 1 "group" "spillway" "egress" (list (dict "ports" (list (dict "port" 9092) (dict "port" 9093)))) }}
{{- if not (hasKey $given "resources") }}
{{- $_ := set $given "resources" (dict "requests" (dict "cpu" "250m" "memory" "512Mi") "limits" (dict "memory" "512Mi")) }}
{{- end }}
{{- toJson (mergeOverwrite $defaults $given) }}
{{- end }}

{{- define "spillway.ingestProgram" -}}
{{- $i := include "spillway.ingestValues" . | fromJson }}
command: ingest
args:
  - kafka
  - {{ printf "--group=%s" $i.group | quote }}
  - {{ printf "--to=%s" $i.to | quote }}
  {{- with $i.brokers }}
  - {{ printf "--brokers=%s" (join "," .) | quote }}
  {{- end }}
  {{- if $i.kafkaSecret }}
  - --kafka-config=/etc/spillway/kafka/kafka.properties
  {{- end }}
  {{- range $flag, $values := dict "topic" $i.topics "tenant-from" $i.tenantFrom "key-from" $i.keyFrom }}
  {{- range $values }}
  - {{ printf "--%s=%s" $flag . | quote }}
  {{- end }}
  {{- end }}
  {{- include "spillway.monitorArgs" . | nindent 2 }}
{{ include "spillway.monitoredProgram" . }}
{{- with $i.kafkaSecret }}
volumeMounts:
  - name: kafka
    mountPath: /etc/spillway/kafka
    readOnly: true
volumes:
  - name: kafka
    secret:
      secretName: {{ . | quote }}
      defaultMode: 0440
{{- end }}
# It gives its last batch 25 s.
stopSeconds: 30
tokenSecret: {{ include "spillway.programTokenSecret" (list . "ingest" $i.tokenSecret) | toJson }}
{{- end }}

{{/* The scopes of its token, as JSON. `read` lets it notice a mistyped target and an overflow that it would strand, and learn the dedup window. */}}
{{- define "spillway.ingestScopes" -}}
{{- $i := include "spillway.ingestValues" . | fromJson }}
{{- $scopes := list }}
{{- with $i.to }}
{{- $scopes = list (dict "action" "produce" "destinations" .) (dict "action" "read" "destinations" .) (dict "action" "read" "destinations" "kafka.*") }}
{{- range list "produce" "lease" "admin" }}
{{- $scopes = append $scopes (dict "action" . "destinations" (printf "kafka.%s.%s" $i.group $i.to)) }}
{{- end }}
{{- end }}
{{- toJson $scopes }}
{{- end }}

{{- define "spillway.ingestChecks" -}}
{{- $i := default dict .Values.ingest }}
{{- if $i.enabled }}
{{- if not $i.topics }}
{{- fail "ingest is enabled but has no topics: set ingest.topics, such as [events]" }}
{{- end }}
{{- if not $i.to }}
{{- fail "ingest is enabled but has no target: set ingest.to to a destination, or the source of a route" }}
{{- end }}
{{- if not (or $i.brokers $i.kafkaSecret) }}
{{- fail "ingest is enabled but has no Kafka brokers: set ingest.brokers, such as [kafka:9092], or ingest.kafkaSecret with bootstrap.servers" }}
{{- end }}
{{- end }}
{{- end }}
