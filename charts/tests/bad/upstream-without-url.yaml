# refused: url is missing, and registry.example.com is not built in
upstreams:
  - name: registry.example.com
