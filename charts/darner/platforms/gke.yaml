# Values for GKE. See docs/how-to/kubernetes-platforms.md#gke for the nodes.
mirror:
  containerd:
    # GKE writes containerd's host files itself.
    configure: false
