# needs Kubernetes 1.30.0
withoutServers: { enabled: true }
rollouts: { enabled: true }
startupTaint: { enabled: true }
