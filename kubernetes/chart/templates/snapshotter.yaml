{{- if .Values.snapshots.enabled }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: polyfs
  # Each driver has a default of its own.
  annotations: {snapshot.storage.kubernetes.io/is-default-class: "true"}
driver: polyfs
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: polyfs-snapshotter}
rules:
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: polyfs-snapshotter}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: polyfs-snapshotter}
subjects: [{kind: ServiceAccount, name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: polyfs-snapshotter}
subjects: [{kind: ServiceAccount, name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}]
---
# Uses the socket of whichever node it runs on, because every agent serves the controller's calls.
apiVersion: apps/v1
kind: Deployment
metadata: {name: polyfs-snapshotter, namespace: {{ quote .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: snapshotter}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: snapshotter}
    spec:
      {{- include "polyfs.pod" . | nindent 6 }}
      serviceAccountName: polyfs-snapshotter
      containers:
        - name: csi-snapshotter
          image: {{ quote .Values.snapshots.image }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=90s]
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            # SELinux denies ordinary containers the agent's socket.
            seLinuxOptions: {type: spc_t}
          resources: {{ toJson .Values.resources.snapshotter }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, hostPath: {path: {{ clean .Values.kubeletDir }}/plugins/polyfs, type: Directory}}
{{- end }}
