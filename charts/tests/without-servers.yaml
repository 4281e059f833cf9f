# Only mirrors, which find each other by gossip.
withoutServers:
  enabled: true
