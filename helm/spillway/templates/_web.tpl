{{/* The values under `web`, as JSON. `helm upgrade --reuse-values` from a release without them brings no defaults, so they stand here, too. */}}
{{- define "spillway.webValues" -}}
{{- $given := deepCopy (default dict .Values.web) }}
{{- $defaults := dict "replicas" 2 "graceSeconds" 15 "contextIp" true "service" (dict "type" "ClusterIP" "port" 8070) "ingress" (dict "paths" list) "httpRoute" (dict "paths" list) }}
{{- if not (hasKey $given "resources") }}
{{- $_ := set $given "resources" (dict "requests" (dict "cpu" "250m" "memory" "128Mi") "limits" (dict "memory" "1Gi")) }}
{{- end }}
{{- toJson (mergeOverwrite $defaults $given) }}
{{- end }}

{{- define "spillway.webName" -}}
{{ include "spillway.fullname" . }}-web
{{- end }}

{{/* The file of --hooks. Each secret is a file beside it, named by its hook and its place in the list. */}}
{{- define "spillway.hooksFile" -}}
{{- range $hook := .Values.web.hooks }}
[[hook]]
{{- range $key, $value := omit $hook "secrets" }}
{{- if $value }}
{{ snakecase $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
secrets = [{{ range $n, $_ := $hook.secrets }}{{ if $n }}, {{ end }}"file:{{ $hook.name }}.{{ $n }}"{{ end }}]
{{- end }}
{{- end }}

{{/* What spillway.deployment needs to know about `spillway web`. */}}
{{- define "spillway.webProgram" -}}
{{- $w := include "spillway.webValues" . | fromJson }}
{{- $name := include "spillway.webName" . }}
command: web
args:
  - {{ printf "--listen=%s:8070" .Values.listenHost | quote }}
  {{- if $w.tlsSecret }}
  - --https-cert=/etc/spillway/tls/web/tls.crt
  - --https-key=/etc/spillway/tls/web/tls.key
  {{- end }}
  {{- if eq .Values.auth.mode "none" }}
  # Without tokens it answers only to names that it knows. It always knows localhost, which port-forward uses.
  - --allow-insecure
  - --host={{ $name }}
  {{- range list "" ".svc" (printf ".svc.%s" .Values.clusterDomain) }}
  - --host={{ $name }}.{{ $.Release.Namespace }}{{ . }}
  {{- end }}
  {{- end }}
  {{- if or $w.behindProxy $w.ingress.enabled $w.httpRoute.enabled (and (ne .Values.auth.mode "none") (not $w.tlsSecret)) }}
  - --behind-proxy
  {{- end }}
  {{- range $w.trustedProxies }}
  - {{ printf "--trusted-proxy=%s" . | quote }}
  {{- end }}
  {{- if not $w.contextIp }}
  - --no-context-ip
  {{- end }}
  {{- range $w.allowOrigins }}
  - {{ printf "--allow-origin=%s" . | quote }}
  {{- end }}
  {{- if $w.hooks }}
  - --hooks=/etc/spillway/hooks/hooks.toml
  {{- end }}
  - --log-level={{ .Values.log.level }}
  {{- if .Values.metrics.enabled }}
  - {{ printf "--metrics-listen=%s:%d" .Values.listenHost (int .Values.ports.metrics) | quote }}
  {{- end }}
  {{- with .Values.tracing.otlpEndpoint }}
  - {{ printf "--otlp-endpoint=%s" . | quote }}
  {{- with toString $.Values.tracing.sampleRatio }}
  - --trace-sample-ratio={{ . }}
  {{- end }}
  {{- end }}
ports:
  - name: web
    containerPort: 8070
  {{- if .Values.metrics.enabled }}
  - name: metrics
    containerPort: {{ int .Values.ports.metrics }}
  {{- end }}
probe:
  port: web
  scheme: {{ if $w.tlsSecret }}HTTPS{{ else }}HTTP{{ end }}
# After SIGTERM the program accepts nothing, and leaves open requests only seconds. So it goes on serving until load balancers have learnt
# of the stop, and waiting calls are answered. Kubernetes 1.27 has no sleep action.
preStop: [sleep, "{{ int $w.graceSeconds }}"]
stopSeconds: {{ add $w.graceSeconds 15 }}
tokenSecret: {{ include "spillway.programTokenSecret" (list . "hooks" $w.tokenSecret) | toJson }}
{{- if $w.hooks }}
annotations:
  checksum/hooks: {{ include "spillway.hooksFile" . | sha256sum | quote }}
{{- end }}
volumeMounts:
  {{- if $w.tlsSecret }}
  - name: web-tls
    mountPath: /etc/spillway/tls/web
    readOnly: true
  {{- end }}
  {{- if $w.hooks }}
  - name: hooks
    mountPath: /etc/spillway/hooks
    readOnly: true
  {{- end }}
volumes:
  {{- with $w.tlsSecret }}
  - name: web-tls
    secret:
      secretName: {{ . | quote }}
      defaultMode: 0440
  {{- end }}
  {{- if $w.hooks }}
  - name: hooks
    projected:
      defaultMode: 0440
      sources:
        - configMap:
            name: {{ $name }}
        {{- range $hook := $w.hooks }}
        {{- range $n, $secret := $hook.secrets }}
        - secret:
            name: {{ $secret.name | quote }}
            items:
              - key: {{ $secret.key | quote }}
                path: "{{ $hook.name }}.{{ $n }}"
        {{- end }}
        {{- end }}
  {{- end }}
{{- end }}
