# Values for MicroK8s. See docs/how-to/kubernetes-platforms.md#microk8s for the nodes.
mirror:
  containerd:
    certsDir: /var/snap/microk8s/current/args/certs.d
    root: /var/snap/microk8s/common/var/lib/containerd
    # MicroK8s comes with a hosts.toml file for Docker Hub, which would bypass the mirror.
    adopt: true
fastUnpack:
  containerdSocket: /var/snap/microk8s/common/run/containerd.sock
