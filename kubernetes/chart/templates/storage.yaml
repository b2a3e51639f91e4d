apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: polyfs}
spec:
  # An attachment would delay a failover by six minutes. Exclusive volumes enforce ReadWriteOnce instead.
  attachRequired: false
  fsGroupPolicy: File
{{- range $name, $class := .Values.storageClasses }}
{{- $fallback := or (ne $name "polyfs-database") (dig "polyfs" "enabled" true $.Values.storageClasses) }}
{{- if dig "enabled" $fallback $class }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  {{- if $class.default }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: polyfs
allowVolumeExpansion: true
{{- with pick $class "mountOptions" "reclaimPolicy" "volumeBindingMode" }}
{{ toYaml . }}
{{- end }}
{{- with $class.parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "polyfs.text" $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
