# Shared volumes for every host of a swarm. See docs/guides/docker.md.
#
#   docker run --rm polyfs secret new | docker secret create polyfs -
#   docker stack deploy -c polyfs.yml polyfs
version: "3.8"

services:
  agent:
    image: ${POLYFS_IMAGE:-polyfs}
    command: docker agent
    environment:
      - POLYFS_SECRET_FILE=/run/secrets/polyfs
      - POLYFS_DIR=${POLYFS_DIR:-/var/lib}
      # - POLYFS_MEMORY=512MB       # memory for storage on each host
      # - POLYFS_DATA=/mnt/a,/mnt/b # the data disks of each host
      # - POLYFS_TAGS=/mnt/a=ssd    # tags for the volume option `disks`
      # - POLYFS_CAPACITY=500GB     # space to offer on each disk
      # - POLYFS_HEADROOM=20GB      # space to leave free on each disk
      # - POLYFS_HTTP=0.0.0.0:7780  # serve the web console and metrics on each host
      # - POLYFS_TIMEOUT=5min       # how long system calls wait during an outage, on every volume
      # - POLYFS_CACHE_SIZE=20GB    # a disk cache for reads on each host
      # - POLYFS_WAYPOINT=w1,w2     # mount an existing cluster, and store nothing here
    networks: [host]
    secrets: [polyfs]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - ${POLYFS_DIR:-/var/lib}:/host
    # An update moves on to the next host only when this one is serving again.
    healthcheck:
      test: test -e /run/polyfs-ready
      interval: 10s
      start_period: 24h
    deploy:
      mode: global
      update_config: {parallelism: 1, order: stop-first}
      rollback_config: {parallelism: 1, order: stop-first}

networks:
  host: {external: true, name: host}

secrets:
  polyfs:
    external: true
    name: ${POLYFS_SECRET_NAME:-polyfs}
