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
mirror() { # mirror LABEL
  apt-get indextargets --format "\$(REPO_URI)" "Label: $1" | sed -n 1p
}
add_source() { # add_source LABEL SUITE
  local uri
  uri=$(mirror "$1")
  [ -n "$uri" ] || { echo "this machine has no apt source for $2" >&2 && exit 1; }
  echo "deb [arch=arm64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $uri $2 main" >>sources.list
}
[ -n "$(mirror Debian)" ] || apt-get -qq update
add_source Debian "$suite"
add_source Debian-Security "$suite-security"
[[ "$*" != */backports* ]] || add_source Debian "$suite-backports"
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
