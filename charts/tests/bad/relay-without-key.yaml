# refused: relay.keySecret must name a Secret
relay: { address: "relay.example.com:7427" }
