# Backs up every volume to S3 each hour. See docs/guides/backups.md, and backup-sftp.yml for an SFTP server.
#
#   (umask 077; openssl rand -hex 16 | tee passphrase) | docker secret create backup-passphrase -
#   printf '%s\n' AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_REGION=... | docker secret create backup-credentials -
#   TARGET=s3://BUCKET/polyfs docker stack deploy -c backup.yml backup
#
# KEEP A COPY OF THE PASSPHRASE outside the swarm. Without it, no backup can be restored.
version: "3.8"

services:
  schedule:
    image: ${POLYFS_IMAGE:-polyfs}
    # The shell exports the credentials. Add AWS_ENDPOINT_URL to them for a server other than AWS.
    entrypoint: [/bin/sh, -aec, '. /run/secrets/backup-credentials; exec /bin/polyfs "$$@"', sh]
    command:
      - backup
      - schedule
      - ${TARGET:?set TARGET to s3://BUCKET/PREFIX}
      - --keep=${KEEP:-hourly:24,daily:7,weekly:4}
      - --passphrase-file=/run/secrets/backup-passphrase
      # - --volume=db_data,web_uploads
    environment:
      POLYFS_SECRET_FILE: /run/secrets/polyfs
      # Every host that stores data runs a waypoint.
      POLYFS_WAYPOINT: ${POLYFS_WAYPOINT:-127.0.0.1}
    networks: [host]
    secrets: [polyfs, backup-passphrase, backup-credentials]
    # A second instance, as during a partition, does no harm.
    deploy:
      replicas: 1
      restart_policy: {delay: 1m}

networks:
  host: {external: true, name: host}

secrets:
  polyfs:
    external: true
    name: ${POLYFS_SECRET_NAME:-polyfs}
  backup-passphrase: {external: true}
  backup-credentials: {external: true}
