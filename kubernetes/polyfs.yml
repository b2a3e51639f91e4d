# Replicated volumes on the disks of the nodes of a Kubernetes cluster. See docs/guides/kubernetes.md.
#
#   kubectl apply -f polyfs.yml
#
# To use another image or directory, replace every occurrence of polyfs:latest, /var/lib/polyfs-kubernetes or /var/lib/kubelet.
# generate.sh writes this file from the Helm chart.
apiVersion: v1
kind: Namespace
metadata:
  name: polyfs
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
# GKE admits critical pods outside kube-system only if a quota covers them. It is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata: {name: polyfs-critical-pods, namespace: polyfs}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]
---
# `kubectl drain` skips DaemonSets, so each storage node has an idle guard pod.
# A budget without a limit permits no eviction, like one of 0, which would make AKS refuse upgrades.
# The agents set maxUnavailable to 1 while a node is cordoned and `polyfs node ok-to-stop` agrees.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: polyfs, namespace: polyfs}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: guard}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: polyfs-agent, namespace: polyfs}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: polyfs
provisioner: polyfs
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "polyfs-database"
provisioner: polyfs
allowVolumeExpansion: true
parameters:
  for: "database"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: polyfs-agent}
rules:
  # Provisioning and expansion.
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get]}
  # Its UID tells this cluster's PersistentVolumes from copies of another's.
  - {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  # Zones, and replacing the pods of a failed node or mount.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  # The agents note in kube-system that nodes have data. That outlives an uninstall, so the next installation starts no
  # second cluster. Kustomize would move a Role out of that namespace.
  - {apiGroups: [""], resources: [configmaps], resourceNames: [polyfs-cluster], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: polyfs-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: polyfs-agent}
subjects: [{kind: ServiceAccount, name: polyfs-agent, namespace: polyfs}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: polyfs-agent, namespace: polyfs}
rules:
  # RBAC cannot limit a POST to a name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [polyfs], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [polyfs-bootstrap, polyfs-settings], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [polyfs-waypoints], verbs: [get, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [polyfs-leader], verbs: [get, patch]}
  # The guard pods.
  - {apiGroups: [apps], resources: [replicasets/scale], resourceNames: [polyfs-guard], verbs: [get, patch]}
  - {apiGroups: [""], resources: [pods/binding], verbs: [create]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], resourceNames: [polyfs], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: polyfs-agent, namespace: polyfs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: polyfs-agent}
subjects: [{kind: ServiceAccount, name: polyfs-agent, namespace: polyfs}]
---
# Installs the release, serves CSI and provisions volumes. Replacing it does not affect mounted volumes.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: polyfs-agent, namespace: polyfs}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: agent}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: agent}
    spec:
      serviceAccountName: polyfs-agent
      priorityClassName: system-node-critical
      hostNetwork: true
      enableServiceLinks: false
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      containers:
        - name: agent
          image: polyfs:latest
          imagePullPolicy: IfNotPresent
          command: [/bin/polyfs, kubernetes, agent, --kubelet-dir=/var/lib/kubelet, --host-dir=/var/lib/polyfs-kubernetes]
          envFrom:
            - configMapRef: {name: polyfs-settings, optional: true}
          env:
            # `kubectl exec` finds the script that knows the waypoints and the secret.
            - {name: PATH, value: "/state:/bin"}
            - {name: POLYFS_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POLYFS_NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          securityContext: {privileged: true}
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # An update moves on to the next node only when this one is serving again.
          startupProbe:
            exec: {command: [/bin/sh, -c, test -e /run/polyfs-ready]}
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 1000000
          volumeMounts:
            - {name: state, mountPath: /state, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
      volumes:
        - {name: state, hostPath: {path: /var/lib/polyfs-kubernetes, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
---
# Runs the storage node and the mounts, and upgrades them in place. DRAIN A NODE BEFORE YOU DELETE THIS POD.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: polyfs-host, namespace: polyfs}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: host}
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: host}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      hostNetwork: true
      # A mount inspects its callers in /proc, and the storage nodes reach the host's disks through /proc/1/root.
      hostPID: true
      terminationGracePeriodSeconds: 120
      enableServiceLinks: false
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      containers:
        - name: host
          image: polyfs:latest
          imagePullPolicy: IfNotPresent
          command: [/bin/polyfs, kubernetes, host]
          securityContext: {privileged: true}
          # No memory limit and no liveness probe: either could end every mount of the node at once.
          resources: {"requests":{"cpu":"100m","memory":"256Mi"}}
          volumeMounts:
            - {name: state, mountPath: /state, mountPropagation: Bidirectional}
            # The mounts in this directory show which volumes are in use.
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: HostToContainer, readOnly: true}
      volumes:
        - {name: state, hostPath: {path: /var/lib/polyfs-kubernetes, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: DirectoryOrCreate}}
---
# The agents set the number of pods, and bind one to each storage node. A Deployment's update would move them.
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: polyfs-guard, namespace: polyfs}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: guard}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: guard}
    spec:
      schedulerName: polyfs-agent
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The drain of a dead node must not wait for its kubelet.
      terminationGracePeriodSeconds: 0
      enableServiceLinks: false
      # Karpenter would not evict a pod that tolerates its NoSchedule taint. Binding ignores such taints.
      tolerations: [{operator: Exists, effect: NoExecute}]
      securityContext: {runAsNonRoot: true, runAsUser: 65534, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: guard
          image: polyfs:latest
          imagePullPolicy: IfNotPresent
          # The image has no sleep(1).
          command: [/bin/sh, -c, trap exit TERM; read -r line]
          stdin: true
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {requests: {memory: 4Mi}}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: polyfs}
spec:
  # An attachment would delay a failover by six minutes. Exclusive volumes enforce ReadWriteOnce instead.
  attachRequired: false
  fsGroupPolicy: File
