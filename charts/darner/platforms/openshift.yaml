# Values for OpenShift. See docs/how-to/kubernetes-platforms.md#openshift for the nodes.
platformAssignsUsers: true
mirror:
  # SELinux does not let the usual type of containers write to mirror.hostPath.
  podSecurityContext:
    seLinuxOptions: { type: spc_t }
  # The nodes run CRI-O.
  containerd:
    configure: false
    root: ""
