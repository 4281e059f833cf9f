mirror:
  containerd: { certsDir: /etc/containerd/hosts, discardUnpackedLayers: true }
seed:
  replicas: 2
  persistence: { temporary: true }
