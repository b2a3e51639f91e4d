# GKE admits critical pods outside kube-system only if a quota covers them. It is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata: {name: polyfs-critical-pods, namespace: {{ quote .Release.Namespace }}}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]
