#!/bin/bash
# Usage: fetch-systemd-root.sh DIRECTORY
# Installs Debian 13 with systemd and Docker into DIRECTORY, the root of the test hosts. Uses this machine's Debian mirror.
set -euo pipefail
umask 022
debian_mirror() {
  apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | sed -n 1p
}
[ -n "$(debian_mirror)" ] || apt-get -qq update || true
work=$1.partial
rm -rf --one-file-system "$work"
mkdir -p "$work"
# The namespace keeps mmdebstrap's mounts from outliving it.
unshare --mount mmdebstrap --variant=essential --dpkgopt=force-unsafe-io \
  --include=systemd,systemd-sysv,dbus,docker.io,docker-cli,e2fsprogs,fuse3,iproute2,iptables,mount,procps,sudo \
  trixie "$work" "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_mirror) trixie main"
mv "$work" "$1"
