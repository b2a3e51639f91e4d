#!/bin/bash
# Usage: fetch-docker28.sh DIRECTORY
# Unpacks Debian forky's Docker and all that it needs into DIRECTORY/usr, which the test hosts mount over their /usr.
# DIRECTORY/clients has commands that run outside them. Uses the host's Debian mirror, and installs nothing on the host.
set -euo pipefail
umask 022
work=$1.partial
rm -rf "$work"
mkdir -p "$work"/apt/{lists,archives}/partial "$work"/root/{clients,usr/{bin,sbin,lib,lib64}}
trap 'rm -rf "$work"' EXIT
cd "$work/apt"

apt=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists"
  -o "Dir::Cache=$PWD" -o "Dir::Cache::archives=$PWD/archives" -o Dir::State::status=/dev/null
  -o Acquire::Languages=none -o Acquire::GzipIndexes=false -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false)
debian_mirror() {
  apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | sed -n 1p
}
[ -n "$(debian_mirror)" ] || apt-get -qq update || true
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_mirror) forky main" >sources.list
apt-get "${apt[@]}" update
apt-get "${apt[@]}" install -y --download-only --no-install-recommends docker.io docker-cli docker-compose \
  bash busybox coreutils dash findutils grep gzip iproute2 iptables mount procps sed tar util-linux

cd ../root
ln -s usr/{bin,sbin,lib,lib64} .
for package in ../apt/archives/*.deb; do
  dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink --exclude=./usr/share/{doc,locale,man}
done
# Package scripts would create these links.
for name in ip{,6}tables{,-save,-restore}; do
  ln -sf xtables-legacy-multi "usr/sbin/$name"
done
loader=$(find usr/lib -name 'ld-linux*' -type f -print -quit)
for name in docker docker-compose; do
  program=$(find usr/bin usr/libexec -name "$name" -type f -print -quit)
  printf '#!/bin/sh\nexec "%s" --library-path "%s" "%s" "$@"\n' "$1/$loader" "$1/${loader%/*}" "$1/$program" >"clients/$name"
  chmod +x "clients/$name"
done
mv "$work/root" "$1"
