{{- if .Values.backups.enabled }}
{{- $backups := .Values.backups }}
{{- $schedule := list "/bin/sh" "/state/polyfs" "backup" "schedule" $backups.target (print "--keep=" $backups.keep) "--passphrase-file=/backup/passphrase" }}
{{- $idle := list "/bin/sh" "-c" "trap exit TERM; read -r _" }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: polyfs-backup, namespace: {{ quote .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: backup}
    spec:
      {{- include "polyfs.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      # The first idles for `kubectl exec`. The schedule's container cannot serve a restore: it exits on a new cluster.
      containers:
        {{- range $name, $command := dict "commands" $idle "schedule" (concat $schedule ($backups.extraArgs | default list)) }}
        - name: {{ $name }}
          image: {{ include "polyfs.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: {{ toJson $command }}
          stdin: true
          {{- with $backups.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            # The agent's script there knows the waypoints and the cluster's secret.
            - {name: PATH, value: "/state:/bin"}
            - {name: TARGET, value: {{ quote $backups.target }}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            # SELinux denies ordinary containers the host directory.
            seLinuxOptions: {type: spc_t}
          resources: {{ toJson $.Values.resources.backup }}
          volumeMounts:
            - {name: state, mountPath: /state, readOnly: true, mountPropagation: HostToContainer}
            - {name: passphrase, mountPath: /backup, readOnly: true}
            - {name: temporary, mountPath: /tmp}
            {{- range $backups.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- end }}
      volumes:
        - {name: state, hostPath: {path: {{ clean .Values.hostDir }}, type: Directory}}
        - {name: passphrase, secret: {secretName: {{ quote $backups.passphraseSecret }}, defaultMode: 0400}}
        - {name: temporary, emptyDir: {}}
        {{- range $backups.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
