apiVersion: v2
name: darner
description: P2P image distribution for Kubernetes, with a pull-through registry mirror on every node
keywords: [p2p, registry, mirror, cache, containerd, oci]
type: application
# The chart's version is independent of Darner's. Raise both for each release.
version: 0.9.0
appVersion: "0.7.0"
kubeVersion: ">=1.26.0-0"
annotations:
  # `./package push` writes REPOSITORY@DIGEST here. As a default of image.digest it would override a user's repository or
  # tag, and `helm upgrade --reuse-values` would keep the previous image.
  darner/image: ""
