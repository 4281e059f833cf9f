seed: { replicas: 2 }
fastUnpack: { enabled: false }
