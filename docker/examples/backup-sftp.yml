# Backs up every volume to an SFTP server each hour. See docs/guides/backups.md.
#
#   (umask 077; openssl rand -hex 16 | tee passphrase) | docker secret create backup-passphrase -
#   ssh-keygen -t ed25519 -N '' -f key && ssh-copy-id -i key me@nas
#   docker secret create backup-key key
#   ssh-keyscan nas | docker config create backup-known-hosts -
#   TARGET=sftp://me@nas/~/polyfs docker stack deploy -c backup-sftp.yml backup
#
# KEEP A COPY OF THE PASSPHRASE outside the swarm. Without it, no backup can be restored.
version: "3.8"

services:
  schedule:
    image: ${POLYFS_IMAGE:-polyfs}
    command:
      - backup
      - schedule
      - ${TARGET:?set TARGET to sftp://USER@HOST/PATH}
      - --keep=${KEEP:-hourly:24,daily:7,weekly:4}
      - --passphrase-file=/run/secrets/backup-passphrase
      # - --volume=db_data,web_uploads
    environment:
      POLYFS_SECRET_FILE: /run/secrets/polyfs
      # Every host that stores data runs a waypoint.
      POLYFS_WAYPOINT: ${POLYFS_WAYPOINT:-127.0.0.1}
      POLYFS_SSH_COMMAND: ssh -i /run/secrets/backup-key
    networks: [host]
    secrets:
      - polyfs
      - backup-passphrase
      - {source: backup-key, mode: 0400}
    configs:
      - {source: backup-known-hosts, target: /etc/ssh/ssh_known_hosts}
    # A second instance, as during a partition, does no harm.
    deploy:
      replicas: 1
      restart_policy: {delay: 1m}

networks:
  host: {external: true, name: host}

configs:
  backup-known-hosts: {external: true}

secrets:
  polyfs:
    external: true
    name: ${POLYFS_SECRET_NAME:-polyfs}
  backup-passphrase: {external: true}
  backup-key: {external: true}
