# A web server on every host, all serving the same uploads. It has no authentication: anyone who reaches it can upload.
#
#   docker stack deploy -c uploads.yml web
#   curl -T photo.jpg http://host1:8080/
#   curl -O http://host2:8080/photo.jpg
version: "3.8"

services:
  nginx:
    image: nginx:stable
    configs:
      - {source: site, target: /etc/nginx/conf.d/default.conf}
    ports:
      - {target: 80, published: 8080, mode: host}
    volumes:
      - uploads:/srv/uploads
    deploy:
      mode: global
      endpoint_mode: dnsrr

volumes:
  uploads:
    driver: polyfs
    # 101 is the image's nginx user. `snapshot-dir: root` keeps it out of .snapshots, which its path rules do not cover.
    driver_opts: {size: 10GB, uid: "101", gid: "101", metadata: deferred, snapshot-dir: root}

configs:
  site: {file: ./uploads.conf}
