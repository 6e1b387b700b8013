{{- $v := .Values }}
{{- if $v.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "spillway.fullname" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spillway.nodes" . | nindent 6 }}
  policyTypes:
    - Ingress
    {{- if $v.networkPolicy.egress }}
    - Egress
    {{- end }}
  # The port for probes needs no rule: kubelet reaches the pods on its own machine whatever a policy says.
  # Ports that more than pods may reach also have their numbers, because EKS ignores names in a rule for all or for an ipBlock.
  ingress:
    - ports:
        {{- include "spillway.processPorts" (dict "name" "client" "root" $) | nindent 8 }}
        {{- range until (include "spillway.processes" . | int) }}
        - port: {{ add $v.ports.client (mul 100 .) }}
        {{- end }}
      {{- with $v.networkPolicy.clientsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "spillway.selector" $ | nindent 14 }}
      {{- end }}
    - ports:
        {{- include "spillway.processPorts" (dict "name" "peer" "root" $) | nindent 8 }}
      from:
        - podSelector:
            matchLabels:
              {{- include "spillway.nodes" . | nindent 14 }}
    {{- if $v.metrics.enabled }}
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
        {{- include "spillway.processPorts" (dict "name" "peer" "root" $) | nindent 8 }}
        {{- include "spillway.processPorts" (dict "name" "client" "root" $) | nindent 8 }}
      to:
        - podSelector:
            matchLabels:
              {{- include "spillway.nodes" . | nindent 14 }}
    {{- include "spillway.otherEgress" . | nindent 4 }}
  {{- end }}
{{- if ($v.web).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "spillway.webName" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spillway.component" (list . "web") | nindent 6 }}
  policyTypes:
    - Ingress
    {{- if $v.networkPolicy.egress }}
    - Egress
    {{- end }}
  # These pods pass calls on to the nodes, so by default they let in only those whom the nodes let in.
  ingress:
    - ports:
        - port: web
        - port: 8070
      {{- with $v.networkPolicy.webFrom | default $v.networkPolicy.clientsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if $v.metrics.enabled }}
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
        - port: client
      to:
        - podSelector:
            matchLabels:
              {{- include "spillway.nodes" . | nindent 14 }}
    {{- include "spillway.otherEgress" . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
{{- define "spillway.otherEgress" -}}
- ports:
    - port: 53
      protocol: UDP
    - port: 53
      protocol: TCP
{{- with .Values.networkPolicy.extraEgress }}
{{ toYaml . }}
{{- end }}
{{- end }}
