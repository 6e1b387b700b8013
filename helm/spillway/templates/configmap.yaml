apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "spillway.fullname" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
data:
  {{- include "spillway.files" (list . .Values.replicas) | nindent 2 }}
