# Describes every value. The table in README.md is made from these comments: run scripts/helm_values.py after a change.

# -- Replaces the chart's name in the names of objects.
nameOverride: ""
# -- Replaces release and chart in the names of objects; at most 45 characters. Never change it: node ids are made from it.
fullnameOverride: ""

image:
  # -- Repository of the image. `docker build .` in this repository builds one.
  repository: spillway
  # -- Tag of the image; empty: the chart's appVersion.
  tag: ""
  # -- Digest of the image (sha256:...), which replaces the tag.
  digest: ""
  # -- When to pull the image.
  pullPolicy: IfNotPresent
# -- Secrets to pull images with: a list of {name}.
imagePullSecrets: []

# -- Number of nodes, 1 to 128. Raise it whenever you like. Before you lower it, drain and remove nodes (see removedNodes).
replicas: 3
# -- Number of nodes that found the cluster, from ordinal 0 on; all others join it. 3, or 1 to try it out. Never change it afterwards, except to 0, which makes every node join.
founders: 3
# -- Names of the pods whose nodes have left the cluster (`spillway cluster remove`). A lower `replicas` may end only these.
removedNodes: []
# -- Name of the cluster. Never change it.
clusterName: spillway
# -- Broker processes in each node, 1 to 64. auto: one for each whole core of resources.limits.cpu, or else of resources.requests.cpu, as far as the memory limit has 512Mi for each.
processes: auto
# -- Number of shards: choose 16 for each process of a node. Never change it.
shards: 16
# -- Number of replicas of each shard. Never change it.
shardReplicas: 3
# -- Other settings of every node: names as in docs/reference/settings.md, such as {payload_bytes_max: 1048576}.
config: {}

# -- Domain of the Kubernetes cluster.
clusterDomain: cluster.local
# -- Address to listen on: "0.0.0.0", or "[::]" for IPv6 and, where the system allows it, IPv4 too.
listenHost: "0.0.0.0"
ports:
  # -- Port for clients.
  client: 7070
  # -- Port for other nodes.
  peer: 7071
  # -- Port for kubelet's probes of nodes (gRPC) and dispatchers (HTTP). It is plaintext and serves nothing else.
  probe: 7072
  # -- Port for Prometheus.
  metrics: 7073

service:
  # -- Type of the service for clients.
  type: ClusterIP
  # -- Annotations of the service.
  annotations: {}
  # -- Port of the service.
  port: 7070
  # -- Protocol that the service names for its port (appProtocol). Set it if your ingress controller expects another word. Empty: kubernetes.io/h2c, or with tls.clients https (tls for a load balancer).
  appProtocol: ""

persistence:
  # -- Size of each node's volume. The StatefulSet's template cannot change; docs/operate/helm.md says how to grow volumes.
  size: 20Gi
  # -- Storage class of the volumes; empty: the cluster's default.
  storageClass: ""
  # -- Access modes of the volumes.
  accessModes: [ReadWriteOnce]
  # -- Annotations of the volume claims. They cannot change later, as the size.
  annotations: {}
  # -- What becomes of the volume claims when the StatefulSet is deleted: Retain or Delete.
  whenDeleted: Retain
  # -- What becomes of the volume claims of nodes that a lower `replicas` ends: Retain or Delete. With Retain, delete them yourself before you scale up again.
  whenScaled: Retain

log:
  # -- Lowest level to log: debug, info, warning or error.
  level: info
  # -- Format of log lines: text or json; empty: the broker's default.
  format: ""

# -- Allow a cluster without TLS, or one that does not know who its clients are. Otherwise the chart requires tls.clients, tls.peers, and either tokens (auth) or client certificates.
allowInsecure: false
auth:
  # -- How clients prove who they are: none, or tokens.
  mode: none
  # -- Secret with the first admin token (key `token`). Empty: the chart creates one and keeps it over upgrades. With GitOps, create your own.
  adminTokenSecret: ""
  jwt:
    # -- Secret with the public keys that verify JWTs (key `jwks.json`); empty: JWTs are not accepted.
    jwksSecret: ""
    # -- Issuer that JWTs must name (`iss`).
    issuer: ""
    # -- Audience that JWTs must name (`aud`).
    audience: ""
tls:
  certManager:
    # -- Issuer of cert-manager, for certificates that have no secret below: {name, kind, group}.
    issuerRef: {}
    # -- How long these certificates are valid.
    duration: 2160h
    # -- How long before they expire they are renewed.
    renewBefore: 720h
  clients:
    # -- Use TLS on the port for clients.
    enabled: false
    # -- Secret with tls.crt, tls.key and ca.crt, valid for the names of the service and of all pods; empty: cert-manager creates it.
    secretName: ""
    # -- More names for cert-manager's certificate, such as that of a load balancer.
    extraDnsNames: []
    # -- Accept only clients with a certificate that the CA in ca.crt has signed.
    requireClientCertificate: false
    # -- Secret with tls.crt and tls.key for dispatchers, web pods and `helm test`, if clients need a certificate; empty: cert-manager creates it.
    clientSecretName: ""
  peers:
    # -- Use mutual TLS between nodes.
    enabled: false
    # -- Secret with tls.crt, tls.key and ca.crt, valid for the names of all pods (node ids); empty: cert-manager creates it.
    secretName: ""

probes:
  startup:
    # -- Seconds between startup probes.
    periodSeconds: 5
    # -- Failed probes after which a start is given up. 360 times 5 s leave half an hour to replay a long log.
    failureThreshold: 360
    # -- Seconds to wait for an answer.
    timeoutSeconds: 5
  readiness:
    # -- Seconds between readiness probes.
    periodSeconds: 5
    # -- Failed probes after which the service leaves out the node.
    failureThreshold: 2
    # -- Seconds to wait for an answer.
    timeoutSeconds: 5
  liveness:
    # -- Seconds between liveness probes.
    periodSeconds: 10
    # -- Failed probes after which the node is restarted. A node reports that it is stuck only after a minute.
    failureThreshold: 6
    # -- Seconds to wait for an answer.
    timeoutSeconds: 10

preStop:
  # -- Longest time in seconds that a stop waits until no group would lose its majority.
  waitSeconds: 60
  # -- Shortest time in seconds that a stop waits, so that load balancers learn of it.
  settleSeconds: 5
# -- Seconds for the whole stop: preStop, then up to 20 to hand over leaderships and end streams.
terminationGracePeriodSeconds: 120

topology:
  # -- Label of the pods that has the zone of a node. Kubernetes 1.35 and newer copies it from the machine. Empty: nodes have no zone.
  zoneLabel: topology.kubernetes.io/zone
  # -- Use the machine's name as the host of a node, so that replicas of a shard are on different machines.
  host: true
  # -- What to do when nodes cannot be spread evenly over zones: ScheduleAnyway or DoNotSchedule.
  zoneSpread: ScheduleAnyway
  # -- What to do when nodes cannot be spread evenly over machines: ScheduleAnyway or DoNotSchedule.
  hostSpread: ScheduleAnyway

# -- Requests and limits of a node. Set the memory limit at least half again as high as the request.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 2Gi
# -- Labels that a machine must have to run nodes.
nodeSelector: {}
# -- Taints that nodes tolerate.
tolerations: []
# -- Affinity of nodes, besides what `topology` does.
affinity: {}
# -- Priority class of nodes.
priorityClassName: ""
# -- More annotations for the nodes' pods.
podAnnotations: {}
# -- More labels for the nodes' pods.
podLabels: {}
serviceAccount:
  # -- Create a service account. It has no rights, and no token is mounted.
  create: true
  # -- Name of the service account; empty: that of the release.
  name: ""
  # -- Annotations of the service account.
  annotations: {}
# -- User and group id that all pods run as. null: the platform chooses, as OpenShift does.
runAsUser: 10001

networkPolicy:
  # -- Create network policies: only nodes reach the port for nodes, and clientsFrom, metricsFrom and webFrom say who reaches the others.
  enabled: true
  # -- Who may reach the port for clients, as in a NetworkPolicy's `from`; empty: everyone in the Kubernetes cluster.
  clientsFrom: []
  # -- Who may reach the port for metrics, as in a NetworkPolicy's `from`; empty: everyone in the Kubernetes cluster.
  metricsFrom: []
  # -- Who may reach the web pods, as in a NetworkPolicy's `from`; empty: the same as clientsFrom. It must cover your ingress controller.
  webFrom: []
  # -- Also restrict what nodes and web pods reach: nodes, DNS, and extraEgress.
  egress: false
  # -- More rules, as in a NetworkPolicy's `egress`, for example for tracing.otlpEndpoint.
  extraEgress: []

metrics:
  # -- Serve /metrics to Prometheus.
  enabled: false
  serviceMonitor:
    # -- Create a ServiceMonitor for the nodes and PodMonitors for dispatchers and web pods, which Prometheus' operator reads.
    enabled: false
    # -- How often to scrape.
    interval: 30s
    # -- Token to scrape nodes with, if `config.metrics_auth` is tokens: {credentials: {name: SECRET, key: token}}.
    authorization: {}
    # -- Labels by which your Prometheus selects the monitors.
    labels: {}
  prometheusRule:
    # -- Create a PrometheusRule from rules/*.yaml, for this release.
    enabled: false
    # -- URL of your copy of docs/operate/runbook.md, for the links of alerts: https://git.example.com/spillway/blob/main/docs/operate/runbook.md. Empty: alerts name only the entry.
    runbookUrl: ""
    # -- Labels by which your Prometheus selects the rules.
    labels: {}
  dashboards:
    # -- Create a ConfigMap from dashboards/*.json, for Grafana's sidecar.
    enabled: false
    # -- Labels by which your Grafana selects the dashboards.
    labels:
      grafana_dashboard: "1"
tracing:
  # -- Where to send traces and metrics by OTLP over HTTP: http://collector:4318. Empty: nowhere.
  otlpEndpoint: ""
  # -- Part of the messages and HTTP requests without a trace for which nodes and web pods start one, 0 to 1; empty: none.
  sampleRatio: ""

dispatcher:
  # -- Run `spillway dispatch`, which POSTs messages to destinations that have a URL.
  enabled: false
  # -- Number of dispatchers, without autoscaling.
  replicas: 2
  # -- Secret with the dispatchers' token (key `token`), required if auth.mode is tokens. The token must allow them to lease and administer their destinations.
  tokenSecret: ""
  # -- Destinations to deliver, where '*' stands for any run of characters; empty: all.
  destinations: []
  # -- Seconds that a dispatcher which stops leaves for its open requests.
  graceSeconds: 30
  # -- How many dispatchers may be stopped at a time when machines are drained, as a number or a percentage. Empty: any number, and no disruption budget is created, so that you can create your own.
  maxUnavailable: 25%
  autoscaling:
    # -- Scale the dispatchers by processor use.
    enabled: false
    # -- Smallest number of dispatchers.
    minReplicas: 2
    # -- Largest number of dispatchers.
    maxReplicas: 10
    # -- Processor use to aim at, in percent of the request.
    targetCPUUtilizationPercentage: 70
  # -- Requests and limits of a dispatcher.
  resources:
    requests:
      cpu: 250m
      memory: 128Mi
    limits:
      memory: 512Mi
  # -- Labels that a machine must have to run dispatchers.
  nodeSelector: {}
  # -- Taints that dispatchers tolerate.
  tolerations: []
  # -- More annotations for the dispatchers' pods.
  podAnnotations: {}
  # -- More arguments for `spillway dispatch`.
  extraArgs: []
  # -- More environment variables for dispatchers: a list as in a container. Set SSL_CERT_FILE if receivers have certificates of a private authority.
  extraEnv: []
  # -- More volumes for the dispatchers' pods.
  extraVolumes: []
  # -- More volume mounts for dispatchers.
  extraVolumeMounts: []
  # -- Fields to merge over the spec of the dispatchers' pods, after everything else. Lists are replaced as a whole.
  podSpec: {}

web:
  # -- Run `spillway web`, which serves the console, calls over HTTP, and incoming webhooks.
  enabled: false
  # -- Number of web pods. Each uses at most one core.
  replicas: 2
  # -- Secret with tls.crt and tls.key, with which the pods serve https; empty: they serve plain HTTP. Restart them after it is renewed.
  tlsSecret: ""
  # -- Declare that callers come only through something that encrypts, such as a gateway, a mesh or `kubectl port-forward`. The chart then asks for no certificate. Needs tokens.
  behindProxy: false
  # -- Sites whose pages may send events from a browser (CORS), such as https://shop.example, https://*.shop.example or "*".
  allowOrigins: []
  # -- Webhooks to take in, as in docs/deliver/incoming.md: a list of {name, destination, tenant, keyField, sender, secrets}. `secrets` is a list of {name, key} of Kubernetes secrets.
  hooks: []
  # -- Secret with the token (key `token`) that stores the events of hooks with secrets, required for those if auth.mode is tokens. Let it only produce to their destinations.
  tokenSecret: ""
  service:
    # -- Type of the service for callers. Any other than ClusterIP needs tokens.
    type: ClusterIP
    # -- Annotations of the service.
    annotations: {}
    # -- Port of the service.
    port: 8070
  ingress:
    # -- Create an Ingress. Needs tokens.
    enabled: false
    # -- Class of the Ingress; empty: the cluster's default.
    className: ""
    # -- DNS name that callers use.
    host: ""
    # -- Secret with the certificate for that name.
    tlsSecret: ""
    # -- Beginnings of the paths to let in. With [/hooks], the console and the other calls stay inside the cluster.
    paths: [/]
    # -- Annotations of the Ingress, such as cert-manager's issuer and the controller's limit for bodies.
    annotations: {}
  # -- Seconds that a pod goes on serving after it has left the service, until load balancers have learnt of that.
  graceSeconds: 15
  # -- How many web pods may be stopped at a time when machines are drained, as a number or a percentage. Empty: no disruption budget is created.
  maxUnavailable: 25%
  # -- Requests and limits of a web pod. The bodies of open requests take up to 256Mi, and their copies more.
  resources:
    requests:
      cpu: 250m
      memory: 128Mi
    limits:
      memory: 1Gi
  # -- Labels that a machine must have to run web pods.
  nodeSelector: {}
  # -- Taints that web pods tolerate.
  tolerations: []
  # -- More annotations for the web pods.
  podAnnotations: {}
  # -- More arguments for `spillway web`.
  extraArgs: []
  # -- More environment variables for web pods: a list as in a container.
  extraEnv: []
  # -- Fields to merge over the spec of the web pods, after everything else. Lists are replaced as a whole.
  podSpec: {}

test:
  # -- Destination that `helm test` creates, produces to and consumes from.
  destination: helm-test

# -- More arguments for `spillway serve`, after those of the chart.
extraArgs: []
# -- More environment variables for nodes: a list as in a container.
extraEnv: []
# -- More volumes for the nodes' pods.
extraVolumes: []
# -- More volume mounts for nodes.
extraVolumeMounts: []
# -- More containers for the nodes' pods.
extraContainers: []
# -- Fields to merge over the spec of the nodes' pods, after everything else. Lists are replaced as a whole.
podSpec: {}
# -- More objects to create. Strings may be templates.
extraObjects: []
