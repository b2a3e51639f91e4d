# PostgreSQL that moves to another host, with its data, when its host fails.
#
#   (umask 077; openssl rand -hex 16 | tee password) | docker secret create postgres-password -
#   docker stack deploy -c postgres.yml db
#
# Services on the network db_default reach it at postgres:5432.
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
    deploy:
      endpoint_mode: dnsrr

volumes:
  data:
    driver: polyfs

secrets:
  postgres-password: {external: true}
