apiVersion: v2
name: polyfs
description: Replicated volumes on the disks of a Kubernetes cluster's nodes
version: 0.5.0
appVersion: 0.5.0
