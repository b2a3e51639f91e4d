apiVersion: v1
kind: ServiceAccount
metadata: {name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}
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
subjects: [{kind: ServiceAccount, name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}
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
metadata: {name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: polyfs-agent}
subjects: [{kind: ServiceAccount, name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}]
