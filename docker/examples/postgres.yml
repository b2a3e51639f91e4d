# PostgreSQL that moves to another host, with its data, when its host fails.
#
#   openssl rand -hex 16 | tee password | docker secret create postgres-password -
#   docker stack deploy -c postgres.yml db
#
# Services on the network db_default reach it at postgres:5432.
#
# KEEP THE ENTRYPOINT if you adapt this file. During a partition Swarm starts a second instance while the first is still
# running, and without single-writer.sh the two can corrupt the database.
version: "3.8"

services:
  postgres:
    image: postgres:17
    # PostgreSQL's own lock file does not work across containers. This script keeps two instances off the same data.
    entrypoint: bash /single-writer.sh /var/lib/postgresql/data/lock docker-entrypoint.sh
    command: postgres
    configs: [single-writer.sh]
    environment:
      PGDATA: /var/lib/postgresql/data/pgdata
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password
    secrets: [postgres-password]
    stop_signal: SIGINT
    stop_grace_period: 1m
    volumes:
      - data:/var/lib/postgresql/data
    deploy:
      replicas: 1
      endpoint_mode: dnsrr
      update_config: {order: stop-first}

volumes:
  data:
    driver: polyfs
    driver_opts: {size: 20GB}

configs:
  single-writer.sh: {file: ./single-writer.sh}

secrets:
  postgres-password: {external: true}
