{{/* A scalar as text. toString would print a large number with an exponent. */}}
{{- define "polyfs.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- define "polyfs.image" -}}
{{ .Values.image.repository }}:{{ include "polyfs.text" .Values.image.tag }}
{{- end }}

{{/*
An upgrade keeps a working image of the host pods, which only starts the release that the agent has installed.
Otherwise `helm upgrade --wait` would wait for those pods to be replaced, and they never are.
*/}}
{{- define "polyfs.hostImage" -}}
{{- $image := include "polyfs.image" . }}
{{- $live := lookup "apps/v1" "DaemonSet" .Release.Namespace "polyfs-host" }}
{{- if and .Values.image.keepForHosts .Release.IsUpgrade (dig "status" "numberReady" 0 $live) }}
{{- $current := (first $live.spec.template.spec.containers).image }}
{{- if hasPrefix (print .Values.image.repository ":") $current }}{{ $image = $current }}{{ end }}
{{- end }}
{{- $image }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "polyfs.pod" -}}
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The agent's settings, as entries of `env`. A change thus restarts one agent at a time. */}}
{{- define "polyfs.settings" -}}
{{- $settings := deepCopy (.Values.settings | default dict) }}
{{- with .Values.disks }}
{{- $_ := set $settings "POLYFS_DATA" (join "," .) }}
{{- end }}
{{- $labels := list }}
{{- range $key, $value := .Values.storageNodes }}
{{- $labels = append $labels (printf "%s=%s" $key (include "polyfs.text" $value)) }}
{{- $_ := set $settings "POLYFS_STORAGE_NODES" (join "," $labels) }}
{{- end }}
{{- if or .Values.console.enabled .Values.serviceMonitor.enabled }}
{{- $format := contains ":" .Values.console.address | ternary "[%s]:%d" "%s:%d" }}
{{- $_ := set $settings "POLYFS_HTTP" (printf $format .Values.console.address (int .Values.console.port)) }}
{{- end }}
{{- range $name, $value := $settings }}
- {name: {{ $name }}, value: {{ include "polyfs.text" $value | quote }}}
{{- end }}
{{- end }}
