{{/* The name that all objects begin with. 45 characters leave room for what Kubernetes adds: up to "-13" for pods, 11 characters for the controller's revisions. */}}
{{- define "spillway.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 45 | trimSuffix "-" }}
{{- else }}
{{- $name := default .Chart.Name .Values.nameOverride }}
{{- if contains $name .Release.Name }}
{{- .Release.Name | trunc 45 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name $name | trunc 45 | trimSuffix "-" }}
{{- end }}
{{- end }}
{{- end }}

{{- define "spillway.headless" -}}
{{ include "spillway.fullname" . }}-nodes
{{- end }}

{{/* The labels that select pods. They are also in templates that can never change, so keep them the same in every version of the chart. */}}
{{- define "spillway.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The labels that select the pods of one component. The argument is (list . COMPONENT). */}}
{{- define "spillway.component" -}}
{{ include "spillway.selector" (index . 0) }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "spillway.nodes" -}}
{{ include "spillway.component" (list . "node") }}
{{- end }}

{{/* The labels of every object. */}}
{{- define "spillway.labels" -}}
{{ include "spillway.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "spillway.image" -}}
{{- with .Values.image -}}
{{- if .digest -}}
{{ .repository }}@{{ .digest }}
{{- else -}}
{{ .repository }}:{{ include "spillway.tag" .tag | default $.Chart.AppVersion }}
{{- end }}
{{- end }}
{{- end }}

{{/* An image's tag as text. Helm reads one that has only digits as a number, and would print 20260301 as 2.0260301e+07. */}}
{{- define "spillway.tag" -}}
{{- if kindIs "string" . }}{{ . }}{{ else if not (kindIs "invalid" .) }}{{ int64 . }}{{ end }}
{{- end }}

{{- define "spillway.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{ default (include "spillway.fullname" .) .Values.serviceAccount.name }}
{{- else -}}
{{ default "default" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* The domain in which every pod has a name of its own. */}}
{{- define "spillway.domain" -}}
{{ include "spillway.headless" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "spillway.serviceName" -}}
{{ include "spillway.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The address of the service for clients inside the Kubernetes cluster. */}}
{{- define "spillway.address" -}}
{{ include "spillway.serviceName" . }}:{{ .Values.service.port }}
{{- end }}

{{/* The protocol of a gRPC port, for ingress controllers and meshes. The argument says whether the port uses TLS. */}}
{{- define "spillway.protocol" -}}
{{ if . }}https{{ else }}kubernetes.io/h2c{{ end }}
{{- end }}

{{- define "spillway.clientsSecret" -}}
{{ .Values.tls.clients.secretName | default (printf "%s-clients-tls" (include "spillway.fullname" .)) }}
{{- end }}

{{- define "spillway.clientSecret" -}}
{{ .Values.tls.clients.clientSecretName | default (printf "%s-client-tls" (include "spillway.fullname" .)) }}
{{- end }}

{{- define "spillway.peersSecret" -}}
{{ .Values.tls.peers.secretName | default (printf "%s-peers-tls" (include "spillway.fullname" .)) }}
{{- end }}

{{- define "spillway.adminTokenSecret" -}}
{{ .Values.auth.adminTokenSecret | default (printf "%s-admin-token" (include "spillway.fullname" .)) }}
{{- end }}

{{/* Formats a value as TOML. Helm reads all numbers as floats, so whole ones are turned back into integers. */}}
{{- define "spillway.toml" -}}
{{- if or (kindIs "float64" .) (kindIs "int" .) (kindIs "int64" .) -}}
{{- if eq (float64 .) (float64 (int64 .)) }}{{ int64 . }}{{ else }}{{ . }}{{ end -}}
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}

{{/* The settings that all nodes share, as a JSON object. */}}
{{- define "spillway.settings" -}}
{{- $v := .Values }}
{{- $out := dict
  "cluster" $v.clusterName
  "listen" (printf "%s:%d" $v.listenHost (int $v.ports.client))
  "peer_listen" (printf "%s:%d" $v.listenHost (int $v.ports.peer))
  "probe_listen" (printf "%s:%d" $v.listenHost (int $v.ports.probe))
  "data_dir" "/var/lib/spillway/node"
  "replicas" $v.shardReplicas
  "log_level" $v.log.level }}
{{- with include "spillway.namedShards" . }}{{ $_ := set $out "shards" (int .) }}{{ end }}
{{- if ne (include "spillway.processes" .) "1" }}{{ $_ := set $out "processes" (include "spillway.processes" . | int) }}{{ end }}
{{- with $v.log.format }}{{ $_ := set $out "log_format" . }}{{ end }}
{{- if $v.metrics.enabled }}{{ $_ := set $out "metrics_listen" (printf "%s:%d" $v.listenHost (int $v.ports.metrics)) }}{{ end }}
{{- with $v.tracing.otlpEndpoint }}{{ $_ := set $out "otlp_endpoint" . }}{{ end }}
{{- if not (eq (toString $v.tracing.sampleRatio) "") }}{{ $_ := set $out "trace_sample_ratio" $v.tracing.sampleRatio }}{{ end }}
{{- if $v.tls.clients.enabled }}
{{- $_ := set $out "tls_cert" "/etc/spillway/tls/clients/tls.crt" }}
{{- $_ := set $out "tls_key" "/etc/spillway/tls/clients/tls.key" }}
{{- if $v.tls.clients.requireClientCertificate }}{{ $_ := set $out "tls_client_ca" "/etc/spillway/tls/clients/ca.crt" }}{{ end }}
{{- end }}
{{- if $v.tls.peers.enabled }}
{{- $_ := set $out "peer_tls_cert" "/etc/spillway/tls/peers/tls.crt" }}
{{- $_ := set $out "peer_tls_key" "/etc/spillway/tls/peers/tls.key" }}
{{- $_ := set $out "peer_tls_ca" "/etc/spillway/tls/peers/ca.crt" }}
{{- end }}
{{- if ne $v.auth.mode "none" }}
{{- $_ := set $out "auth" $v.auth.mode }}
{{- $_ := set $out "admin_token_file" "/etc/spillway/token/token" }}
{{- if include "spillway.tokens" . | fromJson }}{{ $_ := set $out "tokens_file" "/etc/spillway/tokens/tokens.toml" }}{{ end }}
{{- if $v.auth.jwt.jwksSecret }}
{{- $_ := set $out "jwt_jwks_file" "/etc/spillway/jwt/jwks.json" }}
{{- with $v.auth.jwt.issuer }}{{ $_ := set $out "jwt_issuer" . }}{{ end }}
{{- with $v.auth.jwt.audience }}{{ $_ := set $out "jwt_audience" . }}{{ end }}
{{- end }}
{{- end }}
{{- with ($v.sealing).publicKey }}{{ $_ := set $out "seal_public_key" . }}{{ end }}
{{- if $v.allowInsecure }}{{ $_ := set $out "allow_insecure" true }}{{ end }}
{{- range $name, $value := $v.config }}
{{- if or (hasKey $out $name) (has $name (list "node_id" "peers" "join" "advertise" "processes" "shards")) }}
{{- fail (printf "config.%s: the chart manages this setting. Remove it from config, and use the corresponding chart value" $name) }}
{{- end }}
{{- $_ := set $out $name $value }}
{{- end }}
{{- toJson $out }}
{{- end }}

{{/* Environment variables by which the client's commands reach the cluster. The argument is (list . NAME), where NAME is the secret with the pod's token, or empty if it has none. */}}
{{- define "spillway.clientEnv" -}}
{{- $ := index . 0 }}
{{- if $.Values.tls.clients.enabled }}
- name: SPILLWAY_TLS_CA
  value: /etc/spillway/tls/clients/ca.crt
{{- end }}
{{- if and (ne $.Values.auth.mode "none") (index . 1) }}
- name: SPILLWAY_TOKEN_FILE
  value: /etc/spillway/token/token
{{- end }}
{{- end }}

{{/* Environment variables with the client certificate, for pods other than nodes. Nodes use their own certificate. */}}
{{- define "spillway.clientCertificateEnv" -}}
{{- if and .Values.tls.clients.enabled .Values.tls.clients.requireClientCertificate }}
- name: SPILLWAY_TLS_CERT
  value: /etc/spillway/tls/client/tls.crt
- name: SPILLWAY_TLS_KEY
  value: /etc/spillway/tls/client/tls.key
{{- end }}
{{- end }}

{{/* Mounts the files that clientEnv and clientCertificateEnv name. The argument is that of clientEnv. */}}
{{- define "spillway.clientMounts" -}}
{{- $ := index . 0 -}}
- name: tmp
  mountPath: /tmp
{{- if $.Values.tls.clients.enabled }}
- name: clients-ca
  mountPath: /etc/spillway/tls/clients
  readOnly: true
{{- if $.Values.tls.clients.requireClientCertificate }}
- name: client-tls
  mountPath: /etc/spillway/tls/client
  readOnly: true
{{- end }}
{{- end }}
{{- if and (ne $.Values.auth.mode "none") (index . 1) }}
- name: token
  mountPath: /etc/spillway/token
  readOnly: true
{{- end }}
{{- end }}

{{/* The volumes that clientMounts mounts. The argument is that of clientEnv. */}}
{{- define "spillway.clientVolumes" -}}
{{- $ := index . 0 }}
- name: tmp
  emptyDir:
    sizeLimit: 64Mi
{{- if $.Values.tls.clients.enabled }}
- name: clients-ca
  secret:
    secretName: {{ include "spillway.clientsSecret" $ }}
    items:
      - key: ca.crt
        path: ca.crt
{{- if $.Values.tls.clients.requireClientCertificate }}
- name: client-tls
  secret:
    secretName: {{ include "spillway.clientSecret" $ }}
    defaultMode: 0440
{{- end }}
{{- end }}
{{- if and (ne $.Values.auth.mode "none") (index . 1) }}
- name: token
  secret:
    secretName: {{ index . 1 }}
    defaultMode: 0440
{{- end }}
{{- end }}

{{- define "spillway.podSecurity" -}}
runAsNonRoot: true
{{- if not (kindIs "invalid" .Values.runAsUser) }}
runAsUser: {{ int64 .Values.runAsUser }}
runAsGroup: {{ int64 .Values.runAsUser }}
fsGroup: {{ int64 .Values.runAsUser }}
{{- end }}
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "spillway.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* A settings file for each of the first nodes. The argument is (list . COUNT). No file may depend on `replicas`, or adding a node would change the others. */}}
{{- define "spillway.files" -}}
{{- $root := index . 0 }}
{{- $settings := include "spillway.settings" $root | fromJson }}
{{- $name := include "spillway.fullname" $root }}
{{- $domain := include "spillway.domain" $root }}
{{- $peer := int $root.Values.ports.peer }}
{{- $client := int $root.Values.ports.client }}
{{- $founders := int $root.Values.founders }}
{{- $peers := list }}
{{- $seeds := list }}
{{- range $ordinal := until (max 3 $founders | int) }}
{{- $host := printf "%s-%d.%s" $name $ordinal $domain }}
{{- if or (lt $ordinal $founders) (eq $founders 0) }}
{{- $seeds = append $seeds (printf "%s:%d" $host $peer) }}
{{- end }}
{{- if lt $ordinal $founders }}
{{- $peers = append $peers (printf "%s-%d=%s:%d/%s:%d" $name $ordinal $host $peer $host $client) }}
{{- end }}
{{- end }}
{{- range $ordinal := until (index . 1 | int) }}
{{ $name }}-{{ $ordinal }}.toml: |
  node_id = "{{ $name }}-{{ $ordinal }}"
  {{- if and (lt $ordinal $founders) (gt $founders 1) }}
  peers = {{ toJson $peers }}
  {{- else }}
  {{- $host := printf "%s-%d.%s" $name $ordinal $domain }}
  advertise = "{{ $host }}:{{ $peer }}/{{ $host }}:{{ $client }}"
  {{- if ge $ordinal $founders }}
  join = {{ toJson (without $seeds (printf "%s:%d" $host $peer)) }}
  {{- end }}
  {{- end }}
  {{- range $key, $value := $settings }}
  {{ $key }} = {{ include "spillway.toml" $value }}
  {{- end }}
{{- end }}
{{- end }}
