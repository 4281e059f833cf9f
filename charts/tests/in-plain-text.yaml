# A cluster on a network that is trusted.
identity:
  insecure: true
seed: { replicas: 2 }
