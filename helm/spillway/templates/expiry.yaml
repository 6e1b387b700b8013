{{- /* The job that removes old events from the dir:// tables. */}}
{{- $l := include "spillway.loaderValues" . | fromJson }}
{{- if and $l.enabled $l.expiry.after }}
{{- $volume := dict "name" "warehouse" "persistentVolumeClaim" (dict "claimName" $l.directoryClaim) }}
{{- $program := dict "command" "load" "tokenSecret" "" "volumes" (list $volume) "volumeMounts" (list (dict "name" "warehouse" "mountPath" "/var/lib/spillway-warehouse")) }}
{{- $args := list "--expire-tables" "--directory=/var/lib/spillway-warehouse" (printf "--expire-after=%s" $l.expiry.after) }}
{{- /* It only deletes files, so it needs much less than a loader. */}}
{{- $of := set (deepCopy $l) "resources" (dict "requests" (dict "cpu" "100m" "memory" "256Mi") "limits" (dict "memory" "512Mi")) }}
{{- /* Only a pod on the same machine can share a ReadWriteOnce volume. */}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "spillway.component" (list . "loader") | fromYaml)) }}
{{- $_ := set $of "podSpec" (set (default dict $of.podSpec) "affinity" (dict "podAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)))) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "spillway.fullname" . }}-expiry
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  schedule: {{ $l.expiry.schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Without the deadline, a pod that never starts would hold up all later runs.
      backoffLimit: 2
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels:
            {{- include "spillway.component" (list . "expiry") | nindent 12 }}
            {{- with $of.podLabels }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $of.podAnnotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "spillway.jobPod" (dict "root" . "name" "loader" "of" $of "program" $program "container" (dict "name" "expiry" "args" $args)) | nindent 10 }}
{{- include "spillway.programNetworkPolicy" (dict "root" . "name" "expiry" "egress" list) }}
{{- end }}

{{/* The alert for that job, as a list of groups. */}}
{{- define "spillway.expiryRules" -}}
{{- $l := include "spillway.loaderValues" . | fromJson }}
{{- $jobs := printf `{namespace=%q, cronjob="%s-expiry"}` .Release.Namespace (include "spillway.fullname" .) }}
groups:
  {{- if and $l.enabled $l.expiry.after }}
  - name: spillway-expiry
    rules:
      - alert: SpillwayExpiryOverdue
        # A run was scheduled, and none has succeeded since. This holds for any schedule.
        expr: >-
          max by (namespace, cronjob) (kube_cronjob_status_last_schedule_time{{ $jobs }}) > (max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{{ $jobs }}) or max by (namespace, cronjob) (kube_cronjob_created{{ $jobs }}))
        for: 13h
        labels:
          severity: warning
        annotations:
          summary: 'A scheduled expiry has not succeeded'
          description: 'Expired events remain in the dir:// tables.'
          runbook_url: docs/operate/runbook.md#expiry-overdue
  {{- end }}
{{- end }}
