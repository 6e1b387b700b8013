{{- define "spillway.probe" -}}
grpc:
  port: {{ int .port }}
  service: {{ .name }}
periodSeconds: {{ int .of.periodSeconds }}
failureThreshold: {{ int .of.failureThreshold }}
timeoutSeconds: {{ int .of.timeoutSeconds }}
{{- end }}

{{- define "spillway.nodeTemplate" -}}
{{- $v := .Values }}
metadata:
  labels:
    {{- with $v.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "spillway.nodes" . | nindent 4 }}
  annotations:
    {{- with $v.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- /* The founders and one node that joins have all settings. With more files, adding a node would restart the others. */}}
    checksum/config: {{ include "spillway.files" (list . (add1 $v.founders)) | sha256sum }}
spec:
  {{- toYaml (mergeOverwrite (include "spillway.nodeSpec" . | fromYaml) (deepCopy $v.podSpec)) | nindent 2 }}
{{- end }}

{{- define "spillway.nodeSpec" -}}
{{- $v := .Values }}
{{- $spread := list (dict "topologyKey" "topology.kubernetes.io/zone" "when" $v.topology.zoneSpread) (dict "topologyKey" "kubernetes.io/hostname" "when" $v.topology.hostSpread) }}
{{- with $v.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
serviceAccountName: {{ include "spillway.serviceAccount" . }}
automountServiceAccountToken: false
# Without this, a service called spillway adds environment variables that look like settings.
enableServiceLinks: false
terminationGracePeriodSeconds: {{ int $v.terminationGracePeriodSeconds }}
{{- with $v.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
securityContext:
  {{- include "spillway.podSecurity" . | nindent 2 }}
topologySpreadConstraints:
  {{- range $spread }}
  - maxSkew: 1
    topologyKey: {{ .topologyKey }}
    whenUnsatisfiable: {{ .when }}
    labelSelector:
      matchLabels:
        {{- include "spillway.nodes" $ | nindent 8 }}
  {{- end }}
{{- with $v.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $v.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $v.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
containers:
  - name: spillway
    image: {{ include "spillway.image" . }}
    imagePullPolicy: {{ $v.image.pullPolicy }}
    command: [/opt/spillway/bin/spillway, serve]
    args:
      - --config=/etc/spillway/config/$(POD_NAME).toml
      {{- range $v.extraArgs }}
      - {{ . | quote }}
      {{- end }}
    env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            fieldPath: metadata.name
      # For commands that run in the pod: preStop's, and those of people who use `kubectl exec`.
      - name: SPILLWAY_NODE_ID
        value: $(POD_NAME)
      - name: SPILLWAY_ADDRESS
        value: $(POD_NAME).{{ include "spillway.domain" . }}:{{ int $v.ports.client }}
      {{- if $v.topology.host }}
      - name: SPILLWAY_HOST
        valueFrom:
          fieldRef:
            fieldPath: spec.nodeName
      {{- end }}
      {{- with $v.topology.zoneLabel }}
      - name: SPILLWAY_ZONE
        valueFrom:
          fieldRef:
            fieldPath: metadata.labels['{{ . }}']
      {{- end }}
      - name: HOME
        value: /tmp
      {{- include "spillway.clientEnv" (list . (include "spillway.adminTokenSecret" .)) | nindent 6 }}
      {{- if and $v.tls.clients.enabled $v.tls.clients.requireClientCertificate }}
      - name: SPILLWAY_TLS_CERT
        value: /etc/spillway/tls/clients/tls.crt
      - name: SPILLWAY_TLS_KEY
        value: /etc/spillway/tls/clients/tls.key
      {{- end }}
      {{- with $v.extraEnv }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    ports:
      - name: client
        containerPort: {{ int $v.ports.client }}
      - name: peer
        containerPort: {{ int $v.ports.peer }}
      {{- range untilStep 1 (include "spillway.processes" . | int) 1 }}
      - name: client-{{ . }}
        containerPort: {{ add $v.ports.client (mul 100 .) }}
      - name: peer-{{ . }}
        containerPort: {{ add $v.ports.peer (mul 100 .) }}
      {{- end }}
      - name: probe
        containerPort: {{ int $v.ports.probe }}
      {{- if $v.metrics.enabled }}
      - name: metrics
        containerPort: {{ int $v.ports.metrics }}
      {{- end }}
    startupProbe:
      {{- include "spillway.probe" (dict "port" $v.ports.probe "name" "startup" "of" $v.probes.startup) | nindent 6 }}
    readinessProbe:
      {{- include "spillway.probe" (dict "port" $v.ports.probe "name" "readiness" "of" $v.probes.readiness) | nindent 6 }}
    livenessProbe:
      {{- include "spillway.probe" (dict "port" $v.ports.probe "name" "liveness" "of" $v.probes.liveness) | nindent 6 }}
    lifecycle:
      preStop:
        exec:
          # The command takes node and address from the environment.
          command: [/opt/spillway/bin/spillway, cluster, stoppable, --wait, "{{ int $v.preStop.waitSeconds }}s", --settle, "{{ int $v.preStop.settleSeconds }}s"]
    resources:
      {{- toYaml $v.resources | nindent 6 }}
    securityContext:
      {{- include "spillway.containerSecurity" . | nindent 6 }}
    volumeMounts:
      - name: data
        mountPath: /var/lib/spillway
      - name: config
        mountPath: /etc/spillway/config
        readOnly: true
      - name: tmp
        mountPath: /tmp
      {{- if $v.tls.clients.enabled }}
      - name: clients-tls
        mountPath: /etc/spillway/tls/clients
        readOnly: true
      {{- end }}
      {{- if $v.tls.peers.enabled }}
      - name: peers-tls
        mountPath: /etc/spillway/tls/peers
        readOnly: true
      {{- end }}
      {{- if ne $v.auth.mode "none" }}
      - name: token
        mountPath: /etc/spillway/token
        readOnly: true
      {{- if include "spillway.tokens" . | fromJson }}
      - name: declared-tokens
        mountPath: /etc/spillway/tokens
        readOnly: true
      {{- end }}
      {{- if $v.auth.jwt.jwksSecret }}
      - name: jwt
        mountPath: /etc/spillway/jwt
        readOnly: true
      {{- end }}
      {{- end }}
      {{- with $v.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
  {{- with $v.extraContainers }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
volumes:
  - name: config
    configMap:
      name: {{ include "spillway.fullname" . }}
  - name: tmp
    emptyDir:
      sizeLimit: 64Mi
  {{- if $v.tls.clients.enabled }}
  - name: clients-tls
    secret:
      secretName: {{ include "spillway.clientsSecret" . }}
      defaultMode: 0440
  {{- end }}
  {{- if $v.tls.peers.enabled }}
  - name: peers-tls
    secret:
      secretName: {{ include "spillway.peersSecret" . }}
      defaultMode: 0440
  {{- end }}
  {{- if ne $v.auth.mode "none" }}
  - name: token
    secret:
      secretName: {{ include "spillway.adminTokenSecret" . }}
      defaultMode: 0440
  {{- if include "spillway.tokens" . | fromJson }}
  - name: declared-tokens
    {{- include "spillway.tokensVolume" . | nindent 4 }}
  {{- end }}
  {{- if $v.auth.jwt.jwksSecret }}
  - name: jwt
    secret:
      secretName: {{ $v.auth.jwt.jwksSecret }}
      defaultMode: 0440
  {{- end }}
  {{- end }}
  {{- with $v.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "spillway.claimSpec" -}}
accessModes: {{ toJson .Values.persistence.accessModes }}
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}
