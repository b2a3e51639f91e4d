# PostgreSQL that moves to another host, with its data, when its host fails.
#
#   (umask 077; openssl rand -hex 16 | tee password) | docker secret create postgres-password -
#   docker stack deploy -c postgres.yml db
#
# Services on the network db_default reach it at postgres:5432.
#
# KEEP THE OPTION `for: database` if you adapt this file. During a partition Swarm starts a second instance while the first
# is still running, and on a shared volume the two can corrupt the database.
version: "3.8"

services:
  postgres:
    image: postgres:17
    environment:
      PGDATA: /var/lib/postgresql/data/pgdata
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password
    secrets: [postgres-password]
    stop_signal: SIGINT
    stop_grace_period: 1m
    volumes:
      - data:/var/lib/postgresql/data
      - exclusive-check:/mnt/exclusive-check
    deploy:
      replicas: 1
      endpoint_mode: dnsrr
      update_config: {order: stop-first}

volumes:
  data:
    driver: polyfs
    driver_opts: {size: 20GB, for: database, metadata: deferred}
  # Stays empty, and a new stack can do without it. If `data` already exists, a PolyFS without `for` would
  # ignore its options. It cannot create this volume, so PostgreSQL does not start there unprotected.
  exclusive-check:
    driver: polyfs
    driver_opts: {for: database}

secrets:
  postgres-password: {external: true}
