# PostgreSQL that moves to another node, with its data, when its node fails.
#
#   printf %s "$(openssl rand -hex 16)" | kubectl create secret generic postgres --from-file=password=/dev/stdin
#   kubectl apply -f postgres.yml
#
# Pods in the namespace reach it at postgres:5432.
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  clusterIP: None
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  serviceName: postgres
  selector:
    matchLabels: {app: postgres}
  template:
    metadata:
      labels: {app: postgres}
    spec:
      terminationGracePeriodSeconds: 60
      containers:
        - name: postgres
          image: postgres:17
          env:
            - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
            - {name: POSTGRES_PASSWORD_FILE, value: /run/secrets/postgres/password}
          readinessProbe:
            tcpSocket: {port: 5432}
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: password, mountPath: /run/secrets/postgres}
      volumes:
        - {name: password, secret: {secretName: postgres}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: polyfs-database
        # One pod in the cluster can write. ReadWriteOnce would admit a second one on the same node.
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
