{{- $a := include "spillway.archiverValues" . | fromJson }}
{{- if $a.enabled }}
{{ include "spillway.deployment" (dict "root" . "name" "archiver" "of" $a "program" (include "spillway.archiverProgram" . | fromYaml)) }}
{{- include "spillway.programNetworkPolicy" (dict "root" . "name" "archiver" "egress" (and $a.url $a.egress)) }}
{{- end }}

{{/* The values under `archiver`, as JSON. `helm upgrade --reuse-values` from a release without them brings no defaults, so they stand here, too. */}}
{{- define "spillway.archiverValues" -}}
{{- $given := deepCopy (default dict .Values.archiver) }}
{{- $defaults := dict "replicas" 1 "destination" "archive" "every" "60s" "serviceAccount" (dict "create" true) "egress" (list (dict "ports" (list (dict "port" 443)))) }}
{{- if not (hasKey $given "resources") }}
{{- $_ := set $given "resources" (dict "requests" (dict "cpu" "250m" "memory" "768Mi") "limits" (dict "memory" "768Mi")) }}
{{- end }}
{{- toJson (mergeOverwrite $defaults $given) }}
{{- end }}

{{- define "spillway.archiverProgram" -}}
{{- $a := include "spillway.archiverValues" . | fromJson }}
command: archive
args:
  - {{ $a.destination | quote }}
  - {{ $a.url | default "/var/lib/spillway/archive" | quote }}
  - --name=$(POD_NAME)
  - --every={{ $a.every }}
  {{- with ($a.scrub).expireAfter }}
  - --expire-after={{ . }}
  {{- end }}
  {{- include "spillway.monitorArgs" . | nindent 2 }}
{{ include "spillway.monitoredProgram" . }}
{{- with $a.existingClaim }}
volumeMounts:
  - name: archive
    mountPath: /var/lib/spillway
volumes:
  - name: archive
    persistentVolumeClaim:
      claimName: {{ . | quote }}
# A new pod on another machine could not mount a ReadWriteOnce volume while the old pod runs.
strategy: Recreate
{{- end }}
# It finishes one write and makes another, and a slow store takes up to 80 s for each call. If it is killed sooner, the next one repeats that.
stopSeconds: 90
tokenSecret: {{ include "spillway.programTokenSecret" (list . "archiver" $a.tokenSecret) | toJson }}
{{- end }}

{{- define "spillway.archiverChecks" -}}
{{- $a := default dict .Values.archiver }}
{{- if and $a.enabled (eq (empty $a.url) (empty $a.existingClaim)) }}
{{- fail "archiver is enabled and needs exactly one store: set either archiver.url, such as s3://BUCKET/archive, or archiver.existingClaim" }}
{{- end }}
{{- end }}
