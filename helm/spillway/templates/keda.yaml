{{- /* Lets KEDA scale the user's own workers. `helm upgrade --reuse-values` from a release without these values brings no defaults. */}}
{{- $keda := default dict .Values.keda }}
{{- $nodes := printf `namespace=%q, pod=~"%s-[0-9]+"` .Release.Namespace (include "spillway.fullname" .) }}
{{- range $name, $given := $keda.workers }}
{{- $w := mergeOverwrite (dict "concurrency" 1 "minReplicas" 0 "maxReplicas" 10) (deepCopy $given) }}
{{- if not $.Values.metrics.enabled }}
{{- fail "keda.workers is set and metrics is not enabled, so KEDA would see no jobs: set metrics.enabled, and let Prometheus scrape the nodes" }}
{{- end }}
{{- if not $keda.prometheusUrl }}
{{- fail "keda.workers is set without a Prometheus: set keda.prometheusUrl, such as http://prometheus-operated.monitoring.svc:9090" }}
{{- end }}
{{- if lt (int $w.maxReplicas) (int $w.minReplicas) }}
{{- fail (printf "keda.workers.%s.maxReplicas is less than minReplicas: raise maxReplicas" $name) }}
{{- end }}
{{- $patterns := list }}
{{- range $w.destinations }}{{ $patterns = append $patterns (regexQuoteMeta . | replace `\*` ".*") }}{{ end }}
{{- /* A queue keeps one handler busy. Those behind a circuit breaker count, because only a worker's probe can close it. */}}
{{- $due := printf `spillway_queues{%s, state!="delayed", destination=~%q}` $nodes (join "|" $patterns) }}
{{- /* Beyond 256 destinations, the worker's jobs may be hidden in `other`. One more queue then keeps a worker running. */}}
{{- $hidden := printf `clamp_max(sum(spillway_queues{%s, state!="delayed", destination="other"}), 1)` $nodes }}
{{- /* With this, the result is empty only if no node is scraped. KEDA then reports an error, and leaves the workers as they are. */}}
{{- $scraped := printf `0 * spillway_node_info{%s}` $nodes }}
{{- $metadata := dict "serverAddress" $keda.prometheusUrl "query" (printf "sum(%s or %s or %s)" $due $hidden $scraped) "threshold" (int $w.concurrency | toString) "ignoreNullValues" "false" }}
{{- $trigger := mergeOverwrite (dict "type" "prometheus" "metadata" $metadata) (deepCopy (default dict $keda.trigger)) }}
{{- $spec := dict "scaleTargetRef" (dict "name" $name) "minReplicaCount" (int $w.minReplicas) "maxReplicaCount" (int $w.maxReplicas) "triggers" (list $trigger) }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name | quote }}
  namespace: {{ $w.namespace | default $.Release.Namespace | quote }}
  labels:
    {{- include "spillway.labels" $ | nindent 4 }}
spec:
  {{- toYaml (mergeOverwrite $spec (default dict $w.spec)) | nindent 2 }}
{{- end }}
