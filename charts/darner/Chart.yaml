apiVersion: v2
name: darner
description: A peer-to-peer pull-through mirror for OCI registries
type: application
version: 0.3.0
appVersion: "0.1.0"
kubeVersion: ">=1.26.0-0"
