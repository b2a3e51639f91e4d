# Keeps a copy of a volume in an S3 bucket. See docs/guides/mirrors.md.
#
#   docker secret create mirror-s3 keys.env     # lines that set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
#   VOLUME=web_uploads TARGET=s3://backups/uploads docker stack deploy -c mirror-s3.yml mirror
#
# keys.env is read by a shell. It may also set AWS_REGION, and AWS_ENDPOINT_URL for a server other than AWS.
version: "3.8"

services:
  mirror:
    image: ${POLYFS_IMAGE:-polyfs}
    # In `environment`, the keys would be visible to `docker service inspect`.
    entrypoint: [/bin/sh, -aec, '. /run/secrets/mirror-s3; exec /bin/polyfs "$$@"', sh]
    command: [mirror, "${VOLUME:?the volume to mirror}", "${TARGET:?an s3 URL}"]
    environment:
      # Every host that stores data runs a waypoint.
      POLYFS_WAYPOINT: ${POLYFS_WAYPOINT:-127.0.0.1}
      POLYFS_SECRET_FILE: /run/secrets/polyfs
    networks: [host]
    secrets: [polyfs, mirror-s3]
    volumes:
      - state:/var/lib/polyfs-mirror

volumes:
  # The mirror's state moves to another host with it.
  state:
    driver: polyfs

networks:
  host: {external: true, name: host}

secrets:
  mirror-s3: {external: true}
  polyfs:
    external: true
    name: ${POLYFS_SECRET_NAME:-polyfs}
