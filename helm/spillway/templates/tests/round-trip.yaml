# Run by `helm test`: produces a message, consumes it, and checks that it is the same. It also consumes what an earlier run left.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "spillway.fullname" . }}-test
  labels:
    {{- include "spillway.selector" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    {{- include "spillway.podSecurity" . | nindent 4 }}
  containers:
    - name: round-trip
      image: {{ include "spillway.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [sh, -ceu]
      args:
        - |
          sent="$POD_NAME-$(date +%s)-$$"
          spillway destination apply "$DESTINATION"
          if [ -n "${SPILLWAY_TOKEN_FILE:-}" ]; then  # the admin token may neither produce nor lease
            SPILLWAY_TOKEN="$(spillway token create helm-test --produce "$DESTINATION" --lease "$DESTINATION" --expires 10m)"
            export SPILLWAY_TOKEN
            unset SPILLWAY_TOKEN_FILE
          fi
          echo "$sent" | spillway produce "$DESTINATION" --tenant helm-test
          if spillway consume "$DESTINATION" --idle 10s | grep -x "$sent"; then
            echo "produced, leased and acknowledged"
          else
            echo "the message did not come back" >&2
            exit 1
          fi
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: PATH
          value: /opt/spillway/bin:/usr/local/bin:/usr/bin:/bin
        - name: HOME
          value: /tmp
        - name: DESTINATION
          value: {{ .Values.test.destination | quote }}
        - name: SPILLWAY_ADDRESS
          value: {{ include "spillway.address" . }}
        {{- include "spillway.clientEnv" (list . (include "spillway.adminTokenSecret" .)) | nindent 8 }}
        {{- include "spillway.clientCertificateEnv" . | nindent 8 }}
      resources:
        requests:
          cpu: 50m
          memory: 96Mi
        limits:
          memory: 256Mi
      securityContext:
        {{- include "spillway.containerSecurity" . | nindent 8 }}
      volumeMounts:
        {{- include "spillway.clientMounts" (list . (include "spillway.adminTokenSecret" .)) | nindent 8 }}
  volumes:
    {{- include "spillway.clientVolumes" (list . (include "spillway.adminTokenSecret" .)) | nindent 4 }}
