# Runs the storage node and the mounts, and upgrades them in place. DRAIN A NODE BEFORE YOU DELETE THIS POD.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: polyfs-host, namespace: {{ quote .Release.Namespace }}}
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
      {{- include "polyfs.pod" . | nindent 6 }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: host
          image: {{ include "polyfs.hostImage" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/bin/polyfs, kubernetes, host]
          securityContext: {privileged: true}
          # No memory limit and no liveness probe: either could end every mount of the node at once.
          resources: {{ toJson .Values.resources.host }}
          volumeMounts:
            - {name: state, mountPath: /state, mountPropagation: Bidirectional}
            # The mounts in this directory show which volumes are in use.
            - {name: kubelet, mountPath: {{ clean .Values.kubeletDir }}, mountPropagation: HostToContainer, readOnly: true}
      volumes:
        - {name: state, hostPath: {path: {{ clean .Values.hostDir }}, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ clean .Values.kubeletDir }}, type: DirectoryOrCreate}}
