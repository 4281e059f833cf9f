# Lists with a key twice. Client-side apply takes them, and server-side apply does not.
imagePullSecrets: [{ name: login }, { name: other }, { name: login }]
scheduler:
  hostAliases:
    - { ip: 192.0.2.1, hostnames: [a.example.com] }
    - { ip: 192.0.2.1, hostnames: [b.example.com] }
  env:
    - { name: LIST, value: a }
    - { name: LIST, value: "$(LIST),b" }
    - { name: COPY, value: "$(LIST)" }
mirror:
  env:
    - { name: DARNER_NODE__LABELS__ZONE, value: cellar }
    - { name: SSL_CERT_DIR, value: /etc/ssl/certs }
    - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
