fastUnpack: { enabled: true }
mirror: { containerd: { root: "" } }
