gossip: { enabled: true }
networkPolicy: { enabled: true }
seed: { replicas: 2 }
