fastUnpack: { enabled: true }
