# PolyFS volumes on one host without Swarm. See docs/guides/docker.md.
#
#   docker compose -p polyfs -f compose.yml up -d --wait
services:
  agent:
    image: ${POLYFS_IMAGE:-polyfs}
    command: docker agent
    environment:
      - POLYFS_DIR=${POLYFS_DIR:-/var/lib}
      # - POLYFS_HTTP=127.0.0.1:7780  # serve the web console and metrics
    network_mode: host
    restart: always
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - ${POLYFS_DIR:-/var/lib}:/host
    healthcheck:
      test: test -e /run/polyfs-ready
      interval: 10s
      start_period: 5m
