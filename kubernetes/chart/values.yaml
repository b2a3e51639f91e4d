# See docs/guides/kubernetes.md#helm.

image:
  # No image is published: name the one that you have pushed.
  repository: polyfs
  tag: latest
  pullPolicy: IfNotPresent
  # Whether an upgrade leaves the host pods' tag as it is. They run the new release either way.
  keepForHosts: true
# Secrets in the release's namespace, such as [{name: registry}].
imagePullSecrets: []

# k0s has /var/lib/k0s/kubelet, and MicroK8s /var/snap/microk8s/common/var/lib/kubelet.
kubeletDir: /var/lib/kubelet
# Holds each node's programs and secret and, without `disks`, its data. An upgrade cannot change it.
hostDir: /var/lib/polyfs-kubernetes
# An existing directory on each data disk, such as [/mnt/a, /mnt/b]. The node annotation polyfs/data overrides it.
disks: []
# A Secret whose key `key` encrypts the disks of new nodes. KEEP A COPY OUTSIDE THE CLUSTER.
diskKeySecret: ""
# The labels that a node needs to store data, such as {pool: storage}. Other nodes only mount, unless they already have data.
storageNodes: {}
# The variables of docs/reference/kubernetes.md, such as {POLYFS_CAPACITY: 500GB}. They override the ConfigMap polyfs-settings.
settings: {}

# Where PolyFS runs at all. A NODE THAT STOPS MATCHING ENDS ITS MOUNTS AND ITS STORAGE NODE AT ONCE.
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{operator: Exists}]

resources:
  agent:
    requests: {cpu: 10m, memory: 32Mi}
  # The storage node and all mounts. A memory limit can end mounts: set POLYFS_MEMORY instead.
  # A change applies when a node's host pod is replaced.
  host:
    requests: {cpu: 100m, memory: 256Mi}
  backup: {}
  snapshotter:
    requests: {cpu: 10m, memory: 32Mi}

# By name. Each takes enabled, default, parameters, mountOptions, reclaimPolicy and volumeBindingMode.
storageClasses:
  polyfs: {enabled: true, default: false}
  # Unless it has a value for `enabled`, it takes that of polyfs.
  polyfs-database: {parameters: {for: database}}

backups:
  enabled: false
  # Such as s3://BUCKET/polyfs.
  target: ""
  keep: hourly:24,daily:7,weekly:4
  # A Secret with the key `passphrase`. KEEP A COPY OUTSIDE THE CLUSTER.
  passphraseSecret: polyfs-backup-passphrase
  # A Secret with environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # Further flags of `polyfs backup schedule`.
  extraArgs: []
  # For an SSH key, or for a directory as the target.
  extraVolumes: []
  extraVolumeMounts: []

# The standard csi-snapshotter, and the VolumeSnapshotClass polyfs. The cluster needs the snapshot CRDs and their controller.
snapshots:
  enabled: false
  image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0
  deletionPolicy: Delete

# The web console and metrics, on each storage node's own addresses and behind the Service polyfs-console.
console:
  enabled: false
  # "::" for IPv6.
  address: 0.0.0.0
  # Each further disk takes the next port.
  port: 7780
  service:
    type: ClusterIP
    annotations: {}

# Needs the Prometheus Operator. It also enables the console.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
  # A Secret whose key `token` has a login token. Without one, the series of volumes, mounts and backups are missing.
  tokenSecret: ""
