#!/bin/bash
# Usage: push.sh PACKAGES VERSION REPOSITORY
# Pushes the two images in the directory PACKAGES as REPOSITORY:VERSION, and then a chart that uses that image as
# REPOSITORY/charts/polyfs:VERSION. Docker and Helm must be logged in. It is safe to repeat after a failure.
set -euo pipefail
if [ $# != 3 ]; then
    echo "usage: push.sh PACKAGES VERSION REPOSITORY" >&2
    exit 2
fi
packages=$1
version=$2
# GitHub allows capitals in names, and registries do not.
repository=${3,,}
image=$repository:$version
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() {
    echo "push.sh: $1" >&2
    exit 1
}

# load MACHINE ARCHITECTURE: the names that uname and Docker give one architecture.
load() {
    local archive=$packages/polyfs-$version-$1-linux-image.tar found
    docker load --input "$archive"
    found=$(docker image inspect --format '{{.Architecture}}' polyfs:latest)
    [ "$found" = "$2" ] || fail "$archive is for $found, not $2"
    docker tag polyfs:latest "$image-$2"
}

# Check all inputs before the first push.
load x86_64 amd64
load aarch64 arm64
cp -r "$(dirname "$0")/../../kubernetes/chart" "$work/chart"
sed -i "/^image:/,/^[^ ]/ {
    /# No image is published/d
    s|^  repository: .*|  repository: \"$repository\"|
    s|^  tag: .*|  tag: \"$version\"|
}" "$work/chart/values.yaml"
helm package "$work/chart" --destination "$work"
chart=$work/polyfs-$version.tgz
objects=$(helm template polyfs "$chart" --namespace polyfs)
[[ $objects == *"$image"* && $objects != *polyfs:latest* ]] || fail "the chart does not use $image; has values.yaml changed?"

docker push "$image-amd64"
docker push "$image-arm64"
docker manifest create --amend "$image" "$image-amd64" "$image-arm64"
docker manifest push --purge "$image"
helm push "$chart" "oci://$repository/charts"
