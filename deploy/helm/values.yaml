# An image of deploy/Dockerfile, in a registry that your cluster can reach.
image: nokv:0.6.0
imagePullPolicy: IfNotPresent
imagePullSecrets: []

bucket:
  # Where file contents are stored: s3://bucket/prefix or az://container/prefix. Fixed after the first start.
  url: ""
  # The URL of an S3 server other than AWS or of an Azure account, and the region. Fixed, too.
  endpoint: ""
  region: ""
  # The KMS key with which S3 encrypts a new or restored volume. Later: nokv volume encrypt KEY.
  kmsKey: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or with AZURE_STORAGE_KEY. Each key of it
  # becomes a variable, and a file in /etc/nokv/bucket. Write "" if the pods have a role instead.
  secret: null
  # Annotations of the service account of nodes and mounters, such as eks.amazonaws.com/role-arn.
  serviceAccountAnnotations: {}

# To install only the driver, name a cluster that runs elsewhere.
external:
  # host:port of its nodes.
  addresses: []
  # A Secret with a client's certificate: ca.crt, tls.crt and tls.key.
  tlsSecret: ""

nodes:
  # The claim of each node, for metadata and small files. Kubernetes fixes both at the installation.
  storage: 20Gi
  storageClass: ""
  # false lets nodes share a machine. The cluster then stops, or is lost, with that machine.
  spread: true
  # Sections of node.toml.
  settings:
    backup:
      every_ms: 1d
      keep_ms: 7d
  # After the loss of most disks: bucket:latest, or the name of the backup to restore.
  restore: ""
  # If bucket:latest has a damaged segment, restore the state before it.
  acceptDamage: false
  # Restore this moment of bucket:latest, such as "2027-01-04 14:05 UTC" or complete.
  until: ""
  # Restore without the KMS key of the backup.
  noKmsKey: false
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []

driver:
  # Each release in a Kubernetes cluster needs its own.
  name: nokv.csi
  # The directory of the namespace that contains the volumes.
  root: /volumes
  kubeletDir: /var/lib/kubelet
  # The scheduler puts at most so many volumes on a machine. Each takes up to `memory` plus 150 MiB.
  maxVolumes: 16
  # --memory of each mount. Each 64MiB allows a busy snapshot one reader process of 80 MiB more.
  memory: 256MiB
  # The disk cache of each machine, for volumes that ask for it.
  cacheDir: /var/cache/nokv
  cacheSize: 10GiB
  # Those of the mounter. One kill for lack of memory can end all mounts of a machine: set no limit.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # The machines that can use volumes.
  nodeSelector:
    kubernetes.io/os: linux
  # Set this where SELinux denies unprivileged containers the plugin's socket.
  privilegedRegistrar: false
  images:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.1

storageClass:
  # Also the name of the VolumeSnapshotClass; each release needs its own. "" creates neither.
  # Kubernetes fixes the other values: to change them, delete the class before the upgrade.
  name: nokv
  reclaimPolicy: Delete
  # cache, writeBack, maxEntries
  parameters: {}

# auto: if the cluster has the API for volume snapshots.
snapshots: auto

console:
  # The name by which browsers reach the console. "" installs none.
  host: ""
  # A Secret with tls.crt and tls.key for that name.
  tlsSecret: ""
  readOnly: false
  serviceType: ClusterIP
  resources:
    requests: {cpu: 50m, memory: 256Mi}

gateway:
  # The number of S3 gateways.
  replicas: 0
  # A Secret with tls.crt and tls.key for the name by which clients reach them.
  tlsSecret: ""
  # A Secret with gateway.key, of at least 32 random characters. "" creates one.
  keySecret: ""
  # Options of nokv gateway serve, such as --root=/teams or --name=s3.example.com.
  options: []
  serviceType: ClusterIP
  resources:
    requests: {cpu: 250m, memory: 512Mi}

cache:
  # The number of shared caches. The image then needs nginx: see deploy/Dockerfile.
  replicas: 0
  # A Secret with ca.crt, and with tls.crt and tls.key for *.nokv-cache.NAMESPACE.svc.
  tlsSecret: ""
  # The contents of each cache, and the size of its volume, which must be somewhat larger.
  size: 90GiB
  storage: 100Gi
  storageClass: ""
  nodeSelector: {kubernetes.io/os: linux}
  resources:
    requests: {cpu: "1", memory: 2Gi}

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus Operator.
  prometheus: false
  # A ConfigMap with the dashboard, for Grafana's sidecar.
  grafana: false
  # Labels by which your Prometheus selects these.
  labels: {}
  # Where your copy of the folder docs is published. The links of alerts begin with it.
  manual: docs
