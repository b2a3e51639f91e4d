#!/bin/bash
# Usage: fetch-kubernetes.sh VERSION DIRECTORY
# Puts the programs of a Kubernetes node in DIRECTORY: Kubernetes and etcd from conda-forge, the rest from Debian.
# Debian's packages are only unpacked, so that no service starts on this machine.
set -euo pipefail
version=$1 directory=$2
exec 9>"$directory.lock"
flock 9
[ ! -d "$directory" ] || exit 0
work=$directory.new
rm -rf "$work"
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/{debs,tools/bin}

micromamba create --yes --quiet --root-prefix "$work/mamba" --prefix "$work/conda" --override-channels --channel conda-forge \
  "kubernetes-server=$version" "kubernetes-node=$version" "kubernetes-client=$version" etcd
cp -L "$work"/conda/bin/{etcd,kubectl,kubelet,kube-{apiserver,controller-manager,scheduler}} "$work/tools/bin"

cd "$work/debs"
apt-get download -qq -o APT::Sandbox::User=root containerd runc containernetworking-plugins
for package in *.deb; do dpkg-deb --extract "$package" .; done
cp usr/bin/{containerd,containerd-shim-runc-v2,ctr} usr/sbin/runc usr/lib/cni/{bridge,host-local,loopback} "$work/tools/bin"
mv "$work/tools" "$directory"
