{{- if or .Values.console.enabled .Values.serviceMonitor.enabled }}
{{- $ports := list "http" }}
{{- range $index, $_ := .Values.disks }}
{{- if $index }}{{ $ports = append $ports (print "http-" (add1 $index)) }}{{ end }}
{{- end }}
# Idle pods that give the Service the addresses of the running storage nodes. The host pods cannot: they also run on nodes
# that only mount, and a new probe would not reach them.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: polyfs-console, namespace: {{ quote .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: console}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: console}
    spec:
      {{- include "polyfs.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      hostNetwork: true
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: polyfs/storage, operator: NotIn, values: ["false"]}
                  {{- range $key, $value := .Values.storageNodes }}
                  - {key: {{ quote $key }}, operator: In, values: [{{ include "polyfs.text" $value | quote }}]}
                  {{- end }}
      containers:
        - name: endpoint
          image: {{ include "polyfs.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/bin/sh, -c, trap exit TERM; read -r _]
          stdin: true
          # /healthz would hide the console of a full cluster.
          readinessProbe:
            tcpSocket: {port: {{ .Values.console.port }}}
            periodSeconds: 5
          securityContext:
            runAsUser: 65534
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {memory: 4Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: polyfs-console
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: console}
  {{- with .Values.console.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.console.service.type }}
  selector: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: console}
  ports:
    {{- range $index, $name := $ports }}
    - {name: {{ $name }}, port: {{ add $.Values.console.port $index }}}
    {{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: polyfs
  namespace: {{ quote .Release.Namespace }}
  {{- with .Values.serviceMonitor.labels }}
  labels: {{ toJson . }}
  {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: console}
  endpoints:
    {{- range $ports }}
    - port: {{ . }}
      interval: {{ $.Values.serviceMonitor.interval }}
      {{- with $.Values.serviceMonitor.tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      # Queries remove the duplicates of a series by dropping only the label `instance`.
      relabelings:
        - {action: labeldrop, regex: container|endpoint|namespace|pod|service}
    {{- end }}
{{- end }}
{{- end }}
