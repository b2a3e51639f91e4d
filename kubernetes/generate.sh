#!/bin/bash
# Usage: generate.sh [--check]
# Writes polyfs.yml from the chart's default values, or checks that it is current. HELM overrides the program.
set -euo pipefail
cd "$(dirname "$0")"
helm=${HELM:-helm}

header='# Replicated volumes on the disks of the nodes of a Kubernetes cluster. See docs/guides/kubernetes.md.
#
#   kubectl apply -f polyfs.yml
#
# To use another image or directory, replace every occurrence of polyfs:latest, /var/lib/polyfs-kubernetes or /var/lib/kubelet.
# generate.sh writes this file from the Helm chart.
apiVersion: v1
kind: Namespace
metadata:
  name: polyfs
  labels: {pod-security.kubernetes.io/enforce: privileged}'
objects=$("$helm" template polyfs chart --namespace polyfs | sed '/^# Source: /d; /^$/d; s/: "polyfs"/: polyfs/')

if [ $# = 0 ]; then
  printf '%s\n' "$header" "$objects" >polyfs.yml
  exit
fi
if ! printf '%s\n' "$header" "$objects" | diff -u polyfs.yml -; then
  echo "kubernetes/polyfs.yml differs from the chart; change the chart, and run kubernetes/generate.sh" >&2
  exit 1
fi
"$helm" lint --quiet --strict chart
