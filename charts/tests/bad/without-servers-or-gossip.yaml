# refused: find each other only by gossip
withoutServers: { enabled: true }
gossip: { enabled: false }
