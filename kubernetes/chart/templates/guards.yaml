# `kubectl drain` skips DaemonSets, so each storage node has an idle guard pod.
# A budget without a limit permits no eviction, like one of 0, which would make AKS refuse upgrades.
# The agents set maxUnavailable to 1 while a node is cordoned and `polyfs node ok-to-stop` agrees.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: polyfs, namespace: {{ quote .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: guard}
---
# The agents set the number of pods, and bind one to each storage node. A Deployment's update would move them.
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: polyfs-guard, namespace: {{ quote .Release.Namespace }}}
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
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      # Karpenter would not evict a pod that tolerates its NoSchedule taint. Binding ignores such taints.
      tolerations: [{operator: Exists, effect: NoExecute}]
      securityContext: {runAsNonRoot: true, runAsUser: 65534, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: guard
          image: {{ include "polyfs.image" . }}
          imagePullPolicy: IfNotPresent
          # The image has no sleep(1).
          command: [/bin/sh, -c, trap exit TERM; read -r line]
          stdin: true
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {requests: {memory: 4Mi}}
