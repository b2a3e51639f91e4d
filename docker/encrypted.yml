# Adds encrypted disks to polyfs.yml. See docs/guides/encryption.md, and KEEP A COPY OF THE KEY outside the swarm.
#
#   (umask 077; docker run --rm polyfs secret new > disk-key) && docker secret create polyfs-disk-key disk-key
#   docker stack deploy -c polyfs.yml -c encrypted.yml polyfs
version: "3.8"

services:
  agent:
    environment:
      - POLYFS_DISK_KEY_FILE=/run/secrets/polyfs-disk-key
    secrets: [polyfs-disk-key]

secrets:
  polyfs-disk-key:
    external: true
    name: ${POLYFS_DISK_KEY_NAME:-polyfs-disk-key}
