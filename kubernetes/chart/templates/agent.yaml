# Installs the release, serves CSI and provisions volumes. Replacing it does not affect mounted volumes.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: polyfs-agent, namespace: {{ quote .Release.Namespace }}}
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
      {{- include "polyfs.pod" . | nindent 6 }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: agent
          image: {{ include "polyfs.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/bin/polyfs, kubernetes, agent, --kubelet-dir={{ clean .Values.kubeletDir }}, --host-dir={{ clean .Values.hostDir }}]
          envFrom:
            - configMapRef: {name: polyfs-settings, optional: true}
          env:
            # `kubectl exec` finds the script that knows the waypoints and the secret.
            - {name: PATH, value: "/state:/bin"}
            - {name: POLYFS_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POLYFS_NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            {{- if .Values.diskKeySecret }}
            - {name: POLYFS_DISK_KEY_FILE, value: /run/disk-key/key}
            {{- end }}
            {{- with include "polyfs.settings" . }}{{ trim . | nindent 12 }}{{ end }}
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.agent }}
          # An update moves on to the next node only when this one is serving again.
          startupProbe:
            exec: {command: [/bin/sh, -c, test -e /run/polyfs-ready]}
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 1000000
          volumeMounts:
            - {name: state, mountPath: /state, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: {{ clean .Values.kubeletDir }}, mountPropagation: Bidirectional}
            {{- if .Values.diskKeySecret }}
            - {name: disk-key, mountPath: /run/disk-key, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.diskKeySecret }}
        - {name: disk-key, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
        - {name: state, hostPath: {path: {{ clean .Values.hostDir }}, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ clean .Values.kubeletDir }}, type: Directory}}
