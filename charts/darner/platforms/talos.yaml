# Values for Talos. See docs/how-to/kubernetes-platforms.md#talos for the nodes.
mirror:
  containerd:
    # The node's /etc is read-only.
    configure: false
