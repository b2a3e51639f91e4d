#!/bin/bash
# Usage: fetch.sh SUITE DIRECTORY
# Unpacks a Debian suite's kernel and FUSE, loop, autofs, virtio and 9p modules into DIRECTORY/root. Uses the host's Debian
# mirror and leaves the host's package lists alone. Exits with 3 if the mirror does not have the kernel.
set -euo pipefail
suite=$1
# The kernel of sid changes about weekly.
age=()
[ "$suite" != sid ] || age=(-mtime -7)
[ -z "$(find "$2/root/packages" "${age[@]}" 2>/dev/null)" ] || exit 0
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
parts_of() {
  apt-cache "${apt[@]}" depends "$1" | awk '/Depends: linux-(image|binary|modules)-/ { print $2 }'
}
# Newer suites have the kernel and its modules in packages of their own.
image=$(parts_of linux-image-amd64)
mapfile -t packages < <(echo "$image" && parts_of "$image")
fetch download "${packages[@]}"

mkdir root unpacked
for package in ./*.deb; do
  dpkg-deb --extract "$package" unpacked
done
find unpacked -type f -name 'vmlinuz*' -exec mv {} root/vmlinuz \;
[ -s root/vmlinuz ]
find unpacked -regextype egrep -regex '.*/(virtio[^/]*|9p[^/]*|(net_)?failover|netfs|fscache|fuse|loop|autofs4)\.ko(\.xz)?' \
  -exec mv -t root {} +
find root -name '*.xz' -exec unxz {} +
printf '%s\n' "${packages[@]}" >root/packages
mv root ..
