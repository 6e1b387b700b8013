{{- $v := .Values }}
{{- $name := include "spillway.fullname" . }}
{{- $domain := include "spillway.domain" . }}
{{- $usages := list "digital signature" "key encipherment" "server auth" "client auth" }}
{{- if and $v.tls.clients.enabled (not $v.tls.clients.secretName) }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "spillway.clientsSecret" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  secretName: {{ include "spillway.clientsSecret" . }}
  issuerRef: {{ toJson $v.tls.certManager.issuerRef }}
  duration: {{ $v.tls.certManager.duration }}
  renewBefore: {{ $v.tls.certManager.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: {{ toJson $usages }}
  dnsNames:
    - {{ include "spillway.serviceName" . }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}
    - "*.{{ $domain }}"
    - localhost
    {{- range $v.tls.clients.extraDnsNames }}
    - {{ . | quote }}
    {{- end }}
---
{{- end }}
{{- if and $v.tls.clients.enabled $v.tls.clients.requireClientCertificate (not $v.tls.clients.clientSecretName) }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "spillway.clientSecret" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  secretName: {{ include "spillway.clientSecret" . }}
  issuerRef: {{ toJson $v.tls.certManager.issuerRef }}
  duration: {{ $v.tls.certManager.duration }}
  renewBefore: {{ $v.tls.certManager.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: ["digital signature", "client auth"]
  commonName: {{ $name }}-client
  dnsNames:
    - {{ $name }}-client
---
{{- end }}
{{- if and $v.tls.peers.enabled (not $v.tls.peers.secretName) }}
# All nodes share this certificate. It names at least 14, by id and by address, so that a small cluster grows without a new one.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "spillway.peersSecret" . }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
spec:
  secretName: {{ include "spillway.peersSecret" . }}
  issuerRef: {{ toJson $v.tls.certManager.issuerRef }}
  duration: {{ $v.tls.certManager.duration }}
  renewBefore: {{ $v.tls.certManager.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: {{ toJson $usages }}
  dnsNames:
    {{- range $ordinal := until (max 14 $v.replicas | int) }}
    - {{ $name }}-{{ $ordinal }}
    - {{ $name }}-{{ $ordinal }}.{{ $domain }}
    {{- end }}
{{- end }}
