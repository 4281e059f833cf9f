# Values for GKE. See docs/how-to/kubernetes-platforms.md#gke for the nodes.
mirror:
  containerd:
    # GKE writes containerd's hosts.toml files itself.
    configure: false
