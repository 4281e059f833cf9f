fastUnpack: { enabled: true, containerdSocket: /data/run/containerd.sock }
mirror:
  nodeTrustStore: false
  containerd: { configure: false, root: /data/containerd }
