# A web server on every host, all serving the same uploads. Every request needs the password.
#
#   (umask 077; openssl rand -hex 16 >password)
#   echo "web:{PLAIN}$(cat password)" | docker secret create uploads-users -
#   docker stack deploy -c uploads.yml web
#   curl -u web -T photo.jpg http://host1:8080/
#   curl -u web -O http://host2:8080/photo.jpg
#
# HTTP is not encrypted: on an untrusted network, put a TLS proxy in front of it.
version: "3.8"

services:
  nginx:
    image: nginx:stable
    configs:
      - {source: site, target: /etc/nginx/conf.d/default.conf}
    secrets: [uploads-users]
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
    # 101 is the image's nginx user.
    driver_opts: {size: 10GB, uid: "101", gid: "101"}

configs:
  site: {file: ./uploads.conf}

secrets:
  uploads-users: {external: true}
