{{- $v := .Values }}
{{- $a := include "spillway.archiverValues" . | fromJson }}
{{- if $a.enabled }}
{{ include "spillway.deployment" (dict "root" . "name" "archiver" "of" $a "program" (include "spillway.archiverProgram" . | fromYaml)) }}
{{- if $v.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "spillway.fullname" . }}-archiver
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spillway.component" (list . "archiver") | nindent 6 }}
  policyTypes:
    - Ingress
    {{- if $v.networkPolicy.egress }}
    - Egress
    {{- end }}
  {{- if $v.metrics.enabled }}
  ingress:
    - ports:
        - port: metrics
        - port: {{ int $v.ports.metrics }}
      {{- with $v.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- end }}
  {{- if $v.networkPolicy.egress }}
  egress:
    - ports:
        {{- include "spillway.processPorts" (dict "name" "client" "root" $) | nindent 8 }}
      to:
        - podSelector:
            matchLabels:
              {{- include "spillway.nodes" . | nindent 14 }}
    {{- include "spillway.otherEgress" . | nindent 4 }}
    {{- if and $a.url $a.egress }}
    {{- toYaml $a.egress | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
