# A mirror reads upstream for the others.
relay: { address: "relay.example.com:7427", keySecret: relay }
seed:
  replicas: 0
