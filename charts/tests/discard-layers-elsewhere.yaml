mirror:
  containerd: { certsDir: /etc/containerd/hosts, discardUnpackedLayers: true }
seed:
  persistence: { temporary: true }
