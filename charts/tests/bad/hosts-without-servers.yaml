# refused: hosts.enabled needs the manager
hosts: { enabled: true }
withoutServers: { enabled: true }
