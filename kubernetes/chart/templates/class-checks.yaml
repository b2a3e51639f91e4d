{{- /* The names and syntax of the classes' parameters. A schema would skip numbers, and print its patterns as the advice. */}}
{{- $number := `\+?(\d+\.?\d*|\.\d+)\s*` }}
{{- $duration := printf `(%s(m?s|[mhdwy]|(sec|second|min|minute|hr|hour|day|wk|week|month|yr|year)s?)\s*)+` $number }}
{{- $rule := printf `\s*(hourly|daily|weekly|monthly|yearly|%s)\s*[:=]\s*\d+\s*` $duration }}
{{- $none := "|none|unlimited|off" }}
{{- $switch := list "|true|false|yes|no|on|off|[tfyn01]" "true or false" }}
{{- $id := list `\d+` "a numeric ID" }}
{{- $forms := dict
  "disks" (list `[a-z\d][\w.-]{0,62}` "one tag, such as ssd")
  "erasure-after" (list (print $duration $none "|never") "a duration such as 7d, or off")
  "exclusive" $switch
  "files" (list (print `0*[1-9]\d*|` $number "[kmg]" $none) "a positive number such as 100k, or none")
  "for" (list "database" "database")
  "from" (list `[^@\s]+(@.+)?` "VOLUME or VOLUME@SNAPSHOT")
  "gid" $id
  "local" $switch
  "metadata" (list "durable|replicated|deferred" "durable, replicated or deferred")
  "mode" (list `(0o)?0*[0-7]{1,4}|d?([r-][w-][x-]){3}|[ugoa]+=[rwxst]*(,[ugoa]+=[rwxst]*)*` "a mode such as 750 or u=rwx,g=rx")
  "notify" $switch
  "replicas" (list "[1357]|all|default" "1, 3, 5, 7, all or default")
  "schedule" (list (printf "%s([,;+]%s)*%s" $rule $rule $none) "rules such as hourly:24,daily:7, or none")
  "snapshot-dir" (list (print (first $switch) "|root") "on, off or root")
  "snapshot-limit" (list (print $number "([kmgtpe]i?)?b?" $none) "a size such as 10G, or none")
  "timeout" (list (print $duration "|" $number "|never|default") "a duration such as 5min, never or default")
  "uid" $id
}}
{{- $names := keys $forms | sortAlpha | join ", " }}
{{- $_ := set $forms "csi.storage.k8s.io/fstype" (list `|(fuse\.)?polyfs` "polyfs") }}
{{- $flags := list "ro" "nosuid" "nodev" "noexec" "noatime" "nodiratime" }}
{{- range $name, $class := .Values.storageClasses }}
  {{- range $key, $value := $class.parameters }}
    {{- $path := printf "storageClasses.%s.parameters.%s" $name $key }}
    {{- $text := include "polyfs.text" $value }}
    {{- with get $forms (replace "_" "-" $key) }}
      {{- if not (mustRegexMatch (printf "(?i)^(%s)$" (first .)) (trim $text)) }}
        {{- fail (printf "%s is %q; write %s%s" $path $text (last .) (kindIs "bool" $value | ternary ", in quotes" "")) }}
      {{- end }}
    {{- else }}
      {{- if not (hasPrefix "csi.storage.k8s.io/" $key) }}
        {{- fail (printf "%s is unknown; the parameters are %s" $path $names) }}
      {{- end }}
    {{- end }}
    {{- if and (has $key (list "uid" "gid" "mode")) (hasKey $class.parameters "from") }}
      {{- fail (printf "%s cannot be combined with from: a clone keeps the owner and mode of its source" $path) }}
    {{- end }}
  {{- end }}
  {{- range $class.mountOptions | join "," | splitList "," }}
    {{- if not (has (trim .) (concat $flags (list "" "defaults" "rw" "relatime"))) }}
      {{- fail (printf "storageClasses.%s.mountOptions has %q; the options are %s" $name (splitList "=" . | first) (join ", " $flags)) }}
    {{- end }}
  {{- end }}
{{- end }}
