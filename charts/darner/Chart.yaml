apiVersion: v2
name: darner
description: A peer-to-peer pull-through mirror for OCI registries
type: application
# The chart had numbers of its own before Darner 0.2, and Helm takes the highest.
version: 0.5.0
appVersion: "0.3.0"
kubeVersion: ">=1.26.0-0"
annotations:
  # `./package push` writes REPOSITORY@DIGEST here. As a default of image.digest it would override a user's repository or
  # tag, and `helm upgrade --reuse-values` would keep the previous image.
  darner/image: ""
