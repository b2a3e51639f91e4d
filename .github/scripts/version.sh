#!/bin/bash
# Usage: version.sh [TAG]
# Prints the version in Cargo.toml. Fails if the chart or TAG names another.
set -euo pipefail
cd "$(dirname "$0")/../.."

fail() {
    echo "version.sh: $1, but Cargo.toml has version $version" >&2
    exit 1
}

version=$(sed -n '/^\[workspace\.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
for key in version appVersion; do
    value=$(sed -n "s/^$key: //p" kubernetes/chart/Chart.yaml)
    [ "$value" = "$version" ] || fail "kubernetes/chart/Chart.yaml has $key $value"
done
[ -z "${1:-}" ] || [ "$1" = "v$version" ] || fail "the tag is $1"
echo "$version"
