# Values for OpenShift. See docs/how-to/kubernetes-platforms.md#openshift for the nodes.
platformAssignsUsers: true
mirror:
  # The nodes run CRI-O.
  containerd:
    configure: false
    root: ""
# Fast unpacking needs containerd.
fastUnpack: { enabled: false }
