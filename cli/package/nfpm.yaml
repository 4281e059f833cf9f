# The .deb and the .rpm. ./package sets the variables.
name: darner
version: ${VERSION}
release: ${RELEASE}
arch: ${ARCHITECTURE}
section: net
license: Apache-2.0
maintainer: The Darner authors
description: |-
  Peer-to-peer pull-through mirror for OCI registries
  A mirror on every node answers that node's container runtime. Each layer
  leaves the registry once for the whole cluster.
depends: [ca-certificates]
overrides:
  deb:
    depends: [ca-certificates, passwd]
  rpm:
    depends: [ca-certificates, shadow-utils]
contents:
  - { src: "${PREFIX}", dst: /usr, type: tree, expand: true }
  # Debian's zsh does not look where others do.
  - { src: ../site-functions/_darner, dst: /usr/share/zsh/vendor-completions/_darner, type: symlink, packager: deb }
scripts:
  postinstall: cli/package/installed.sh
  preremove: cli/package/before-removal.sh
  postremove: cli/package/removed.sh
rpm:
  summary: Peer-to-peer pull-through mirror for OCI registries
