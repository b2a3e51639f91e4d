{{- /* What values.schema.json cannot check or explain. */}}
{{- if and .Values.backups.enabled (not .Values.backups.target) }}
{{- fail "backups.enabled needs backups.target, such as s3://BUCKET/polyfs" }}
{{- end }}
{{- if and (.Values.settings).POLYFS_WAYPOINT (or .Values.console.enabled .Values.serviceMonitor.enabled) }}
{{- fail "with POLYFS_WAYPOINT, the existing cluster's nodes serve the console and metrics; disable console and serviceMonitor" }}
{{- end }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "polyfs-host" }}
{{- range .spec.template.spec.volumes }}
{{- if and (eq .name "state") (ne (clean .hostPath.path) (clean $.Values.hostDir)) }}
{{- fail (printf "hostDir is %s, but this installation uses %s; set hostDir to that, or uninstall and move the directory on each node" $.Values.hostDir .hostPath.path) }}
{{- end }}
{{- end }}
{{- end }}
