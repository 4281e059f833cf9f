# Values for Bottlerocket. See docs/how-to/kubernetes-platforms.md#bottlerocket for the nodes.
mirror:
  # The chart's default type, spc_t, is privileged here, and the mirror does not need it.
  podSecurityContext:
    seLinuxOptions: {}
  containerd:
    # SELinux does not let pods write to /etc/containerd.
    configure: false
# Fast unpacking does not support enforcing SELinux.
fastUnpack: { enabled: false }
