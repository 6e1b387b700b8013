{{- /*
Fills the first node's volume while the StatefulSet has no pods. As an init container, the restore would give nodes the bucket's
credentials, and would bring the old backup back whenever that volume is lost.
*/}}
{{- $v := .Values }}
{{- with ($v.restore).from }}
{{- $name := include "spillway.fullname" $ }}
{{- $settings := include "spillway.settings" $ | fromJson }}
{{- $b := include "spillway.backupValues" $ | fromJson }}
{{- /* The volume stays where this pod runs, so the pod is placed like a node. */}}
{{- $of := merge (pick $v "resources" "nodeSelector" "tolerations") (omit $b "resources" "nodeSelector" "tolerations" "podSpec") }}
{{- $_ := set $of "podSpec" (merge (ternary dict (pick $v "affinity") (empty $v.affinity)) (default dict $b.podSpec)) }}
{{- /* The other founders may start before the restored node, and then assume their default. So the Job must refuse a backup with another number. */}}
{{- $_ := merge $settings (dict "shards" (mul 16 (include "spillway.processes" $))) }}
{{- $args := list . (printf "--node-id=%s-0" $name) }}
{{- range $setting := list "data_dir" "cluster" "shards" "replicas" }}
{{- $args = append $args (printf "--%s=%v" (kebabcase $setting) (get $settings $setting)) }}
{{- end }}
{{- if $v.restore.keepLinks }}{{ $args = append $args "--keep-links" }}{{ end }}
{{- $claim := printf "data-%s-0" $name }}
{{- $program := dict "command" "restore" "tokenSecret" "" "volumeMounts" (list (dict "name" "data" "mountPath" (dir $settings.data_dir))) "volumes" (list (dict "name" "data" "persistentVolumeClaim" (dict "claimName" $claim))) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels:
    {{- include "spillway.labels" $ | nindent 4 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- include "spillway.component" (list $ "backup") | nindent 8 }}
        {{- with $b.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $b.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "spillway.jobPod" (dict "root" $ "name" "backup" "of" $of "program" $program "container" (dict "name" "restore" "args" $args)) | nindent 6 }}
---
# The StatefulSet takes this claim over by its name, so it must outlive restore.from.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels:
    {{- include "spillway.nodes" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    {{- with $v.persistence.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "spillway.claimSpec" $ | nindent 2 }}
{{- end }}
