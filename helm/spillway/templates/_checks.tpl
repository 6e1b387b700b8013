{{/* Refuses values that the schema alone cannot judge. Every message names the value and the remedy. */}}
{{- define "spillway.checks" -}}
{{- $v := .Values }}
{{- $replicas := int $v.replicas }}
{{- $founders := int $v.founders }}
{{- $name := include "spillway.fullname" . }}
{{- if lt $replicas $founders }}
{{- fail (printf "replicas is %d and founders is %d: all founders must run to form the cluster, so replicas cannot be lower. To try out a single node, set both to 1. If the cluster exists and you removed founders from it, set founders to 0" $replicas $founders) }}
{{- end }}
{{- range $v.removedNodes }}
{{- if not (hasPrefix (printf "%s-" $name) .) }}
{{- fail (printf "removedNodes has %q, which is not a node of this release: its nodes are called %s-0, %s-1 and so on" . $name $name) }}
{{- end }}
{{- if lt (int (trimPrefix (printf "%s-" $name) .)) $replicas }}
{{- fail (printf "removedNodes has %q, but replicas: %d would run that node. Remove it from removedNodes, and delete its volume claim (data-%s) before it runs again" . $replicas .) }}
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- range $ordinal := untilStep $replicas (int .spec.replicas) 1 }}
{{- $node := printf "%s-%d" $name $ordinal }}
{{- if not (has $node $v.removedNodes) }}
{{- fail (printf "replicas: %d would stop node %s, which may still have shard replicas. First run `spillway cluster drain %s`, then `spillway cluster remove %s`, then add %q to removedNodes" $replicas $node $node $node $node) }}
{{- end }}
{{- end }}
{{- $was := get (default dict .metadata.annotations) "spillway/founders" }}
{{- if and $was (ne $founders 0) (ne $was (toString $founders)) }}
{{- fail (printf "founders is %d, but the cluster was created with founders: %s. Do not change it, except to 0 once the cluster exists" $founders $was) }}
{{- end }}
{{- end }}
{{- $needed := add $v.preStop.waitSeconds 20 }}
{{- if lt (int $v.terminationGracePeriodSeconds) (int $needed) }}
{{- fail (printf "terminationGracePeriodSeconds is %d; with preStop.waitSeconds %d it must be at least %d" (int $v.terminationGracePeriodSeconds) (int $v.preStop.waitSeconds) $needed) }}
{{- end }}
{{- if lt (int $v.preStop.waitSeconds) (int $v.preStop.settleSeconds) }}
{{- fail "preStop.settleSeconds is more than preStop.waitSeconds: raise preStop.waitSeconds" }}
{{- end }}
{{- if not $v.tls.certManager.issuerRef }}
{{- if and $v.tls.clients.enabled (not $v.tls.clients.secretName) }}
{{- fail "tls.clients is enabled without a certificate: name a secret (tls.clients.secretName) or a cert-manager issuer (tls.certManager.issuerRef)" }}
{{- end }}
{{- if and $v.tls.clients.enabled $v.tls.clients.requireClientCertificate (not $v.tls.clients.clientSecretName) }}
{{- fail "tls.clients.requireClientCertificate is set without a client certificate: name a secret (tls.clients.clientSecretName) or a cert-manager issuer (tls.certManager.issuerRef)" }}
{{- end }}
{{- if and $v.tls.peers.enabled (not $v.tls.peers.secretName) }}
{{- fail "tls.peers is enabled without a certificate: name a secret (tls.peers.secretName) or a cert-manager issuer (tls.certManager.issuerRef)" }}
{{- end }}
{{- end }}
{{- if and $v.auth.jwt.jwksSecret (eq $v.auth.mode "none") }}
{{- fail "auth.jwt.jwksSecret is set and auth.mode is none: set auth.mode to tokens" }}
{{- end }}
{{- if and $v.dispatcher.autoscaling.enabled (lt (int $v.dispatcher.autoscaling.maxReplicas) (int $v.dispatcher.autoscaling.minReplicas)) }}
{{- fail "dispatcher.autoscaling.maxReplicas is less than minReplicas: raise maxReplicas" }}
{{- end }}
{{- include "spillway.tokenChecks" . }}
{{- include "spillway.backupChecks" . }}
{{- if and $v.dispatcher.enabled ($v.sealing).publicKey (not ($v.sealing).keysSecret) }}
{{- fail "sealing.publicKey is set, but dispatchers have no private key to decrypt secrets: put the file from `spillway secret new-key` into a secret (key keys.pem), and set sealing.keysSecret to its name" }}
{{- end }}
{{- if not $v.allowInsecure }}
{{- $remedy := "or set allowInsecure: true for a trial, or if the network itself protects the cluster" }}
{{- if not $v.tls.clients.enabled }}
{{- fail (printf "tls.clients is not enabled, so anyone on the network could read what clients send: set tls.clients.enabled, with a secret or a cert-manager issuer, %s" $remedy) }}
{{- end }}
{{- if not $v.tls.peers.enabled }}
{{- fail (printf "tls.peers is not enabled, so anyone who reaches the peer port could impersonate a node: set tls.peers.enabled, with a secret or a cert-manager issuer, %s" $remedy) }}
{{- end }}
{{- if and (eq $v.auth.mode "none") (not $v.tls.clients.requireClientCertificate) }}
{{- fail (printf "clients are not authenticated: set auth.mode to tokens, or tls.clients.requireClientCertificate, %s" $remedy) }}
{{- end }}
{{- end }}
{{- include "spillway.webChecks" . }}
{{- include "spillway.bridgeChecks" . }}
{{- include "spillway.archiverChecks" . }}
{{- include "spillway.loaderChecks" . }}
{{- include "spillway.ingestChecks" . }}
{{- end }}

{{- define "spillway.webChecks" -}}
{{- $v := .Values }}
{{- $w := include "spillway.webValues" . | fromJson }}
{{- $exposed := ne $w.service.type "ClusterIP" }}
{{- if $w.enabled }}
{{- if and $w.ingress.enabled (not $w.ingress.host) }}
{{- fail "web.ingress is enabled without a host: set web.ingress.host to the DNS name that callers use" }}
{{- end }}
{{- if and $w.httpRoute.enabled (not $w.httpRoute.parentRefs) }}
{{- fail "web.httpRoute is enabled without a gateway: set web.httpRoute.parentRefs, such as [{name: public, namespace: gateways, sectionName: https}]" }}
{{- end }}
{{- if eq $v.auth.mode "none" }}
{{- range $value, $set := dict "web.ingress.enabled" $w.ingress.enabled "web.httpRoute.enabled" $w.httpRoute.enabled "web.behindProxy" $w.behindProxy (printf "web.service.type: %s" $w.service.type) $exposed }}
{{- if $set }}
{{- fail (printf "%s is set and auth.mode is none, so anyone from outside could read and delete all messages: set auth.mode to tokens, or remove that value and use `kubectl port-forward`" $value) }}
{{- end }}
{{- end }}
{{- if not $v.allowInsecure }}
{{- fail "web.enabled is set and auth.mode is none, so any HTTP caller would get access through the web server's client certificate: set auth.mode to tokens, or set allowInsecure: true if the network itself protects the cluster" }}
{{- end }}
{{- if $w.tokenSecret }}
{{- fail "web.tokenSecret is set and auth.mode is none: set auth.mode to tokens, or remove web.tokenSecret" }}
{{- end }}
{{- end }}
{{- if not (or $v.allowInsecure $w.behindProxy) }}
{{- if $w.httpRoute.enabled }}
{{- fail "web.httpRoute is enabled, and the chart cannot see whether the gateway encrypts tokens: name an HTTPS listener as sectionName in web.httpRoute.parentRefs, and set web.behindProxy" }}
{{- end }}
{{- if and $w.ingress.enabled (not $w.ingress.tlsSecret) }}
{{- fail "web.ingress has no certificate, so tokens would travel unencrypted: set web.ingress.tlsSecret, or web.behindProxy if the controller serves https with a certificate of its own" }}
{{- end }}
{{- if and (not $w.tlsSecret) (or $exposed (not $w.ingress.enabled)) }}
{{- fail (printf "web.enabled is set, and tokens would travel unencrypted to its service of type %s: set web.tlsSecret, or web.ingress with a service of type ClusterIP, or web.behindProxy if callers come only through something else that encrypts, such as a gateway or `kubectl port-forward`" $w.service.type) }}
{{- end }}
{{- end }}
{{- if eq (toString $w.tokenSecret) (include "spillway.adminTokenSecret" .) }}
{{- fail "web.tokenSecret names the admin token, but hooks need a token that can only produce: remove web.tokenSecret, and the chart generates a token" }}
{{- end }}
{{- range $name, $entry := pick $w "ingress" "httpRoute" }}
{{- if and $entry.enabled (not $entry.paths) }}
{{- fail (printf "web.%s is enabled without paths: set web.%s.paths to what the public needs, such as [/hooks, /customers, /v1/batch], or to [/] to expose the console and the whole API" $name $name) }}
{{- end }}
{{- end }}
{{- $names := list }}
{{- range $w.hooks }}
{{- if has .name $names }}
{{- fail (printf "web.hooks has the name %q twice: give each hook its own name" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- if and .secrets (not .sender) }}
{{- fail (printf "web.hooks: %q has secrets but no sender: set its sender to github, stripe, shopify, slack, standard or svix" .name) }}
{{- end }}
{{- end }}
{{- else if $w.ingress.enabled }}
{{- fail "web.ingress is enabled and web is not: set web.enabled, or web.ingress.enabled to false" }}
{{- else if $w.httpRoute.enabled }}
{{- fail "web.httpRoute is enabled and web is not: set web.enabled, or web.httpRoute.enabled to false" }}
{{- end }}
{{- end }}
