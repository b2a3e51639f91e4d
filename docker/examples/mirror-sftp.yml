# Keeps a copy of a volume on an SFTP server. See docs/guides/mirrors.md.
#
#   ssh-keygen -t ed25519 -N '' -f key && ssh-copy-id -i key me@nas
#   docker secret create mirror-key key
#   ssh-keyscan nas | docker config create mirror-known-hosts -
#   VOLUME=web_uploads TARGET=sftp://me@nas/~/uploads docker stack deploy -c mirror-sftp.yml mirror
version: "3.8"

services:
  mirror:
    image: ${POLYFS_IMAGE:-polyfs}
    command: [mirror, "${VOLUME:?the volume to mirror}", "${TARGET:?an sftp URL}"]
    environment:
      # Every host that stores data runs a waypoint.
      POLYFS_WAYPOINT: ${POLYFS_WAYPOINT:-127.0.0.1}
      POLYFS_SECRET_FILE: /run/secrets/polyfs
      POLYFS_SSH_COMMAND: ssh -i /run/secrets/mirror-key
    networks: [host]
    secrets:
      - polyfs
      - {source: mirror-key, mode: 0400}
    configs:
      - {source: mirror-known-hosts, target: /etc/ssh/ssh_known_hosts}
    volumes:
      - state:/var/lib/polyfs-mirror

volumes:
  # The mirror's state moves to another host with it.
  state:
    driver: polyfs

networks:
  host: {external: true, name: host}

configs:
  mirror-known-hosts: {external: true}

secrets:
  mirror-key: {external: true}
  polyfs:
    external: true
    name: ${POLYFS_SECRET_NAME:-polyfs}
