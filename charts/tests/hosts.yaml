hosts:
  enabled: true
  address: darner.example.com:30423
  service: { type: NodePort, nodePort: 30423 }
seed: { replicas: 2 }
