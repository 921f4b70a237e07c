# docs/guides/kubernetes.md explains the chart. Only `image` and `engines.model` are required.

# Your build of the Dockerfile's target `serve`: a name with its tag, or {registry, repository, tag, digest, pullPolicy}.
# image: registry.example/kvledger-serve:1
imagePullSecrets: []  # names of Secrets, or {name: …}
enabled: true  # false: the release is empty, for use as a subchart

restricted: false  # fit Pod Security's level `restricted`: run as user 1000, without capabilities, with the default seccomp profile
networkPolicy:  # docs/guides/kubernetes.md#network-policies says who gets in
  enabled: auto  # true, false, or auto: protect master and owners if the release has master and engines, without hostNetwork
  clients: []  # more peers that may reach the store, as in a NetworkPolicy's `from`
  admins: []  # peers that may reach the master's port 9003 (metrics and administration), such as your Prometheus

# Any setting of docs/reference/settings.md, for engines and owners. `engines.settings` and `owners.settings` override these settings.
settings: {}

hostNetwork: false  # for engines and owners; a node then has room for one engine on each port
sharedMemory: false  # each node that the engines may use gets one owner, whose memory they map; needs a hostPath that both may write as one user
rdma:
  enabled: false  # engines and owners get protocol=rdma, the capability IPC_LOCK and these resources
  resources: {}  # as your device plugin names them, such as {rdma/hca_shared_devices_a: 1}

monitoring:
  podMonitors: false  # scrape the engines and the master; needs the Prometheus Operator
  alerts: false  # needs the Prometheus Operator; the rules cover all releases, so enable them in one release only
  dashboard: false  # a ConfigMap for Grafana's sidecar
  labels: {}  # the labels by which your Prometheus selects monitors and rules

# `master`, `owners` and `engines` each accept these keys, too:
#   image                                                another image than the image above
#   labels, annotations (or podLabels, podAnnotations)   of the pods
#   securityContext (or podSecurityContext)              fields of the pod and of its container
#   env, envFrom, initContainers, volumes, volumeMounts, nodeSelector, tolerations, affinity, priorityClassName,
#   runtimeClassName, serviceAccountName                 as in Kubernetes
# `maxUnavailable` is the disruption budget: how many pods a drain may stop at the same time.

master:
  address: ""  # an existing master, as host:port or etcd://…; the chart then starts no master, and needs engines.storeSecret
  args: []  # flags of mooncake_master, except its ports
  maxUnavailable: 1  # the store is empty after the master has moved; 0 makes a drain wait for you
  resources:
    requests: {cpu: 1, memory: 2Gi}

owners:
  replicas: 1  # with sharedMemory, the nodes decide the number, unless it is 0
  memoryGiB: 16  # what each pod gives to the store; the pod requests 2 GiB more
  settings: {}
  maxUnavailable: 1
  resources:
    requests: {cpu: 2}

engines:
  replicas: 1  # null: an autoscaler, or `kubectl scale`, chooses the number; the same holds for owners
  model: ""  # a name on Hugging Face, or a directory in a volume
  args: []  # arguments of vllm serve, except --port
  port: 8000
  gpus: 1  # nvidia.com/gpu of each pod; for more than 1, add --tensor-parallel-size to args
  startSeconds: 1800  # how long an engine may take to download and load its model
  drainSeconds: 60  # how long running requests may take when the pod stops
  diskClaim: ""  # an existing PersistentVolumeClaim for the engines' disk tier; pods on several nodes need ReadWriteMany
  # What encrypts the store's memory. auto: the chart creates the Secret RELEASE-store-secret, and keeps it. Or the name of an
  # existing Secret with the key `secret`, which you need with master.address, helm template or Argo CD. Or off: plain KV.
  storeSecret: auto
  secret: {}  # {name: …, key: secret}: an existing Secret that also encrypts the disk tier, and replaces storeSecret
  settings: {}
  maxUnavailable: 1
  resources:
    requests: {cpu: 6, memory: 16Gi}
