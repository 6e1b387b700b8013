{{- $w := include "spillway.webValues" . | fromJson }}
{{- $name := include "spillway.webName" . }}
{{- if $w.enabled }}
{{ include "spillway.deployment" (dict "root" . "name" "web" "of" $w "program" (include "spillway.webProgram" . | fromYaml)) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
  {{- with $w.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $w.service.type }}
  selector:
    {{- include "spillway.component" (list . "web") | nindent 4 }}
  ports:
    - name: web
      port: {{ int $w.service.port }}
      targetPort: web
      appProtocol: {{ if $w.tlsSecret }}https{{ else }}http{{ end }}
{{- if $w.hooks }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
data:
  hooks.toml: |
    {{- include "spillway.hooksFile" . | trim | nindent 4 }}
{{- end }}
{{- if $w.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
  {{- with $w.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $w.ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $w.ingress.tlsSecret }}
  tls:
    - hosts: [{{ $w.ingress.host | quote }}]
      secretName: {{ . | quote }}
  {{- end }}
  rules:
    - host: {{ $w.ingress.host | quote }}
      http:
        paths:
          {{- range $w.ingress.paths }}
          - path: {{ . | quote }}
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}
                port:
                  name: web
          {{- end }}
{{- end }}
{{- if $w.httpRoute.enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  labels:
    {{- include "spillway.labels" . | nindent 4 }}
  {{- with $w.httpRoute.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
# The defaults of the API are written out, because Argo CD takes those that the server adds to lists for differences.
spec:
  parentRefs:
    {{- range $w.httpRoute.parentRefs }}
    - {{ merge (deepCopy .) (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") | toJson }}
    {{- end }}
  {{- with $w.httpRoute.hostnames }}
  hostnames: {{ toJson . }}
  {{- end }}
  rules:
    - matches:
        {{- range $w.httpRoute.paths }}
        - path: {type: PathPrefix, value: {{ . | quote }}}
        {{- end }}
      backendRefs:
        - {group: "", kind: Service, name: {{ $name }}, port: {{ int $w.service.port }}, weight: 1}
      {{- with $w.httpRoute.timeout }}
      timeouts:
        request: {{ . | quote }}
      {{- end }}
{{- end }}
{{- end }}
