mirror:
  settings:
    limits: { upload: 50MB/s }
    node.labels: { rack: 20000000, generation: 1.5, gpu: true }
seed:
  replicas: 2
  settings:
    registry: { unnamed_registries: false }
    store: { keep_free: 0 }
scheduler:
  settings:
    log: { filter: debug }
manager:
  settings:
    kubernetes: { unpack_namespaces: [team, 1001] }
  files:
    manager:
      seal_key_file: { secret: darner-seal, key: seal.key }
