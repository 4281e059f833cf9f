# Only mirrors, which find each other through the Kubernetes API.
withoutServers:
  enabled: true
  endpointSlices: true
