relay: { enabled: true, keySecret: relay, service: { type: NodePort, annotations: { example.com/pool: edge } } }
