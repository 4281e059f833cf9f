mirror:
  containerd:
    distributions: { k3s: true, rke2: true, k0s: true }
