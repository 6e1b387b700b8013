{{/*
The values under `bridge`, as JSON, with the names of the secrets that the chart makes itself. `helm upgrade --reuse-values` from a
release without these values brings no defaults, so they are repeated here.
*/}}
{{- define "spillway.bridgeValues" -}}
{{- $name := include "spillway.bridgeName" . }}
{{- $b := mergeOverwrite (dict "replicas" 2 "workers" 1 "graceSeconds" 5) (deepCopy (default dict .Values.bridge)) }}
{{- if not (hasKey $b "resources") }}
{{- $_ := set $b "resources" (dict "requests" (dict "cpu" "250m" "memory" "256Mi") "limits" (dict "memory" "1Gi")) }}
{{- end }}
{{- /* The name does not end with -token, because auth.tokens.bridge would give that name to a token of the cluster. */}}
{{- $_ := set $b "tokenSecret" ($b.tokenSecret | default $name) }}
{{- if and .Values.tls.certManager.issuerRef (not $b.tlsSecret) }}
{{- $_ := set $b "tlsSecret" (printf "%s-tls" $name) }}
{{- end }}
{{- /* The release's shared service account may have a role in a cloud, which the bridge must not get. */}}
{{- $_ := set $b "serviceAccount" (dict "create" true) }}
{{- toJson $b }}
{{- end }}

{{- define "spillway.bridgeName" -}}
{{ include "spillway.fullname" . }}-bridge
{{- end }}

{{- define "spillway.bridgeHost" -}}
{{ include "spillway.bridgeName" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "spillway.bridgeImage" -}}
{{- $own := default dict .Values.bridge.image }}
{{- $repository := $own.repository | default (printf "%s-bridge" .Values.image.repository) }}
{{- if $own.digest -}}
{{ $repository }}@{{ $own.digest }}
{{- else -}}
{{ $repository }}:{{ include "spillway.tag" $own.tag | default (include "spillway.tag" .Values.image.tag) | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* The variable with the bridge's proxy, as JSON, or nothing. Without a proxy of its own, the bridge must not bypass the dispatchers'. */}}
{{- define "spillway.bridgeProxy" -}}
{{- $name := "SPILLWAY_EGRESS_PROXY" }}
{{- if .Values.bridge.proxy }}
{{- toJson (dict "name" $name "value" .Values.bridge.proxy) }}
{{- else if .Values.bridge.proxySecret }}
{{- toJson (dict "name" $name "valueFrom" (dict "secretKeyRef" (dict "name" .Values.bridge.proxySecret "key" "url"))) }}
{{- else }}
{{- range .Values.dispatcher.extraEnv }}
{{- if eq .name $name }}{{ toJson . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* What spillway.deployment needs to know about the bridge. */}}
{{- define "spillway.bridgeProgram" -}}
{{- $b := include "spillway.bridgeValues" . | fromJson }}
{{- $v := .Values }}
standalone:
  image: {{ include "spillway.bridgeImage" . | quote }}
  executable: /opt/spillway-bridge/bin/spillway-bridge
args:
  - {{ printf "--listen=%s:7090" $v.listenHost | quote }}
  - --token-file=/etc/spillway/bridge/token
  - --workers={{ int $b.workers }}
  {{- if $b.tlsSecret }}
  - --tls-cert=/etc/spillway/tls/bridge/tls.crt
  - --tls-key=/etc/spillway/tls/bridge/tls.key
  {{- else }}
  - --allow-insecure
  {{- end }}
  - {{ printf "--probe-listen=%s:%d" $v.listenHost (int $v.ports.probe) | quote }}
  {{- if $v.metrics.enabled }}
  - {{ printf "--metrics-listen=%s:%d" $v.listenHost (int $v.ports.metrics) | quote }}
  {{- end }}
env:
  - name: HOME
    value: /tmp
  {{- with include "spillway.bridgeProxy" . }}
  - {{ . }}
  {{- end }}
ports:
  - name: bridge
    containerPort: 7090
  {{- (include "spillway.monitoredProgram" . | fromYaml).ports | toYaml | nindent 2 }}
probe:
  port: probe
volumeMounts:
  - name: bridge-token
    mountPath: /etc/spillway/bridge
    readOnly: true
  {{- if $b.tlsSecret }}
  - name: bridge-tls
    mountPath: /etc/spillway/tls/bridge
    readOnly: true
  {{- end }}
volumes:
  - name: bridge-token
    secret:
      secretName: {{ $b.tokenSecret | quote }}
      defaultMode: 0440
  {{- with $b.tlsSecret }}
  - name: bridge-tls
    secret:
      secretName: {{ . | quote }}
      defaultMode: 0440
  {{- end }}
zoneLabel: {{ $v.topology.zoneLabel | toJson }}
preStop: [sleep, {{ int $b.graceSeconds | quote }}]
# After SIGTERM, the bridge takes up to 27 s to finish its batches.
stopSeconds: {{ add $b.graceSeconds 35 }}
{{- end }}

{{/* The `egress` rule for all public addresses. The exceptions are those of contract/http/addresses.py, and a test compares them. */}}
{{- define "spillway.publicEgress" -}}
- ports:
    - protocol: TCP
  to:
    - ipBlock:
        cidr: 0.0.0.0/0
        except:
          - 0.0.0.0/8
          - 10.0.0.0/8
          - 100.64.0.0/10
          - 127.0.0.0/8
          - 168.63.129.16/32
          - 169.254.0.0/16
          - 172.16.0.0/12
          - 192.0.0.0/24
          - 192.0.2.0/24
          - 192.88.99.0/24
          - 192.168.0.0/16
          - 198.18.0.0/15
          - 198.51.100.0/24
          - 203.0.113.0/24
          - 224.0.0.0/4
          - 240.0.0.0/4
    - ipBlock:
        cidr: 2000::/3
        except: ["2001::/23", "2001:db8::/32", "2002::/16", "3fff::/20"]
{{- end }}

{{- define "spillway.bridgeChecks" -}}
{{- $v := .Values }}
{{- $b := include "spillway.bridgeValues" . | fromJson }}
{{- if $b.enabled }}
{{- if not $v.dispatcher.enabled }}
{{- fail "bridge.enabled is set and dispatcher.enabled is not, so nothing would send events to the bridge: set dispatcher.enabled" }}
{{- end }}
{{- if not (or $b.tlsSecret $v.allowInsecure) }}
{{- fail "bridge.enabled is set without a certificate, so tenants' keys would travel unencrypted: name a secret (bridge.tlsSecret) or a cert-manager issuer (tls.certManager.issuerRef), or set allowInsecure: true if the network itself protects the cluster" }}
{{- end }}
{{- if and $b.proxy $b.proxySecret }}
{{- fail "bridge.proxy and bridge.proxySecret are both set: remove one of them" }}
{{- end }}
{{- if and $v.networkPolicy.enabled (include "spillway.bridgeProxy" .) (not $b.egress) }}
{{- fail "the bridge has a proxy, but its network policy does not lead there: set bridge.egress to a rule for the proxy, such as [{to: [{ipBlock: {cidr: 10.0.0.5/32}}], ports: [{port: 3128}]}]" }}
{{- end }}
{{- $ofCluster := list (include "spillway.adminTokenSecret" .) $v.dispatcher.tokenSecret }}
{{- range include "spillway.tokens" . | fromJson }}{{ $ofCluster = append $ofCluster .secret }}{{ end }}
{{- if has $b.tokenSecret $ofCluster }}
{{- fail (printf "bridge.tokenSecret names %s, which has a token of the cluster, and the bridge must not get one: remove bridge.tokenSecret, and the chart generates a token" $b.tokenSecret) }}
{{- end }}
{{- end }}
{{- end }}
