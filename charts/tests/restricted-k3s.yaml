profile: restricted
mirror:
  containerd:
    distributions: { k3s: true }
