gossip: { enabled: true }
networkPolicy: { enabled: true }
