# Backs up every volume each hour. See docs/guides/kubernetes.md#backups.
#
#   (umask 077; openssl rand -hex 16 >passphrase)
#   kubectl -n polyfs create secret generic polyfs-backup-passphrase --from-file=passphrase
#   kubectl -n polyfs create secret generic polyfs-backup --from-literal=TARGET=s3://BUCKET/polyfs \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=... --from-literal=AWS_REGION=...
#   kubectl apply -f backup.yml
#
# KEEP A COPY OF THE PASSPHRASE outside the cluster. Without it, no backup can be restored, and uninstalling deletes the Secret.
# Replace polyfs:latest and /var/lib/polyfs-kubernetes as you did in polyfs.yml.
apiVersion: apps/v1
kind: Deployment
metadata: {name: polyfs-backup, namespace: polyfs}
spec:
  # A second instance, as during a partition, does no harm.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: polyfs, app.kubernetes.io/component: backup}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      containers:
        # Idles for `kubectl exec`. The schedule's container cannot serve a restore: it exits on a new cluster.
        - &container
          name: commands
          image: polyfs:latest
          imagePullPolicy: IfNotPresent
          command: [/bin/sh, -c, trap exit TERM; read -r _]
          stdin: true
          envFrom:
            - secretRef: {name: polyfs-backup}
          env:
            # The agent's script there knows the waypoints and the cluster's secret.
            - {name: PATH, value: "/state:/bin"}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            # SELinux denies ordinary containers the host directory.
            seLinuxOptions: {type: spc_t}
          volumeMounts:
            - {name: state, mountPath: /state, readOnly: true, mountPropagation: HostToContainer}
            - {name: passphrase, mountPath: /backup, readOnly: true}
            - {name: temporary, mountPath: /tmp}
        - <<: *container
          name: schedule
          command:
            - /bin/sh
            - /state/polyfs
            - backup
            - schedule
            - $(TARGET)
            - --keep=hourly:24,daily:7,weekly:4
            - --passphrase-file=/backup/passphrase
      volumes:
        - {name: state, hostPath: {path: /var/lib/polyfs-kubernetes, type: Directory}}
        - {name: passphrase, secret: {secretName: polyfs-backup-passphrase, defaultMode: 0400}}
        - {name: temporary, emptyDir: {}}
