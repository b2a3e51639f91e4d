#!/bin/bash
# Usage: unpack.sh DIRECTORY PACKAGE[/backports]...
# Unpacks arm64 packages of this machine's Debian release, with their dependencies, and lists them in DIRECTORY/packages.
# Uses the host's Debian mirror, and leaves the host's package lists and architectures alone.
set -euo pipefail
directory=$1
shift
suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
mkdir -p "$(dirname "$directory")"
work=$(mktemp -d "$directory.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p {lists,archives}/partial root/usr/{bin,lib,sbin}

apt=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists"
  -o "Dir::Cache=$PWD" -o Dir::State::status=/dev/null -o Acquire::Languages=none -o Debug::NoLocking=1
  -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root)
debian_mirror() {
  apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | sed -n 1p
}
[ -n "$(debian_mirror)" ] || apt-get -qq update
for name in "$suite" "$suite-backports"; do
  echo "deb [arch=arm64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_mirror) $name main"
done >sources.list
apt-get "${apt[@]}" update
apt-get "${apt[@]}" install --yes --download-only --no-install-recommends "${@/%\/backports//$suite-backports}"

ln -s usr/{bin,lib,sbin} root
for package in archives/*.deb; do
  dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C root
  dpkg-deb --show "$package" >>root/packages
done
# An absolute link would lead to this machine's files.
find root -type l -lname '/*' | while read -r link; do ln -sfnr "root$(readlink "$link")" "$link"; done
find root/usr/share/doc -xtype l -delete
mv root "$directory"
