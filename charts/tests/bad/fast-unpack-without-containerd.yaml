# refused: fastUnpack needs mirror.containerd.root
fastUnpack: { enabled: true }
mirror: { containerd: { root: "" } }
