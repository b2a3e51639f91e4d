# `kubectl drain` skips DaemonSets, so each agent keeps an idle guard pod for its storage node.
# The agents raise this to 1 while a node is cordoned and `polyfs node ok-to-stop` agrees.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: polyfs, namespace: {{ quote .Release.Namespace }}}
spec:
  maxUnavailable: 0
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: guard}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
---
# Keeps one node's agent from starting a privileged pod on another node, or one that reads Secrets.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: polyfs-guards}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [deployments], operations: [CREATE, UPDATE, DELETE], scope: Namespaced}
    # These are the defaults. Without them, a server-side apply would see a conflict.
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:' + request.namespace + ':polyfs-agent'
  validations:
    - message: an agent may only manage guards
      expression: request.name.startsWith('polyfs-guard-')
    - message: a guard must be unprivileged, and have no volumes or credentials
      expression: >-
        request.operation == 'DELETE' ||
        object.spec.template.metadata.labels['app.kubernetes.io/component'] == 'guard' &&
        [object.spec.template.spec].all(pod,
          !has(pod.hostNetwork) && !has(pod.hostPID) && !has(pod.hostIPC) &&
          !has(pod.volumes) && !has(pod.initContainers) && !has(pod.resourceClaims) &&
          !has(pod.serviceAccountName) && !pod.automountServiceAccountToken &&
          pod.securityContext.runAsNonRoot && pod.securityContext.seccompProfile.type == 'RuntimeDefault' &&
          pod.containers.all(it,
            !has(it.env) && !has(it.envFrom) && !has(it.ports) && !has(it.lifecycle) &&
            !has(it.livenessProbe) && !has(it.readinessProbe) && !has(it.startupProbe) &&
            !it.securityContext.allowPrivilegeEscalation && !has(it.securityContext.capabilities.add) &&
            !has(it.securityContext.runAsNonRoot) && !has(it.securityContext.seccompProfile)))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: polyfs-guards}
spec: {policyName: polyfs-guards, validationActions: [Deny]}
{{- end }}
