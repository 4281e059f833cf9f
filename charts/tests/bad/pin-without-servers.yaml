# refused: need the manager
withoutServers: { enabled: true }
pins: [{ name: base, images: ["debian:12"] }]
