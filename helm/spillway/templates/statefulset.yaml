{{- include "spillway.checks" . }}
{{- $v := .Values }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "spillway.fullname" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
  annotations:
    spillway/founders: {{ $v.founders | toString | quote }}
spec:
  replicas: {{ if ($v.restore).from }}0{{ else }}{{ int $v.replicas }}{{ end }}
  serviceName: {{ include "spillway.headless" . }}
  # Starts all nodes at once: a new cluster forms only when all founders run, and after a power cut a majority must find each other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ $v.persistence.whenDeleted }}
    whenScaled: {{ if ($v.restore).from }}Retain{{ else }}{{ $v.persistence.whenScaled }}{{ end }}
  selector:
    matchLabels:
      {{- include "spillway.nodes" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- with $v.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- include "spillway.nodes" . | nindent 8 }}
      annotations:
        {{- with $v.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        checksum/config: {{ include "spillway.files" . | sha256sum }}
    spec:
      {{- toYaml (mergeOverwrite (include "spillway.nodeSpec" . | fromYaml) (deepCopy $v.podSpec)) | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "spillway.nodes" . | nindent 10 }}
        {{- with $v.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        {{- include "spillway.claimSpec" . | nindent 8 }}
