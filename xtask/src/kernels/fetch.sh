#!/bin/bash
# Usage: fetch.sh SUITE DIRECTORY
# Unpacks a Debian suite's kernel and FUSE, loop, autofs, virtio and 9p modules into DIRECTORY/root. Uses the host's Debian
# mirror and leaves the host's package lists alone. Exits with 3 if the mirror does not have the kernel.
set -euo pipefail
suite=$1
compgen -G "$2/root/lib/modules/*/kernel/drivers/block" >/dev/null && exit 0
rm -rf "$2/root"
mkdir -p "$2/apt/lists/partial"
cd "$2/apt"
trap 'rm -rf ../apt' EXIT

apt=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists"
  -o "Dir::Cache=$PWD" -o Dir::State::status=/dev/null -o Acquire::Languages=none)
debian_mirror() {
  apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | sed -n 1p
}
[ -n "$(debian_mirror)" ] || apt-get -qq update || true
echo "deb [arch=amd64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_mirror) $suite main" >sources.list
fetch() {
  LC_ALL=C apt-get "${apt[@]}" -o APT::Update::Error-Mode=any "$@" 2>errors && return
  cat errors >&2
  grep -q -E '\b404\b|does not have a Release file' errors && exit 3
  exit 1
}
fetch update
package=$(apt-cache "${apt[@]}" depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2 }')
fetch download "$package"

mkdir root
dpkg-deb --fsys-tarfile ./*.deb |
  tar -x -C root --wildcards './boot/vmlinuz-*' '*/drivers/virtio/*' '*/net/9p/*' '*/kernel/fs/[9afn]*' \
    '*/virtio_net.ko' '*failover.ko' '*/block/loop.ko'
mv root ..
