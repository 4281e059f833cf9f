# Values for Bottlerocket. See docs/how-to/kubernetes-platforms.md#bottlerocket for the nodes.
mirror:
  containerd:
    # SELinux does not let pods write to /etc/containerd.
    configure: false
