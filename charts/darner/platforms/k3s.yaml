# Values for k3s.
# Helm and Flux need them only if no such node has joined yet. Argo CD always does.
mirror:
  containerd:
    distributions: { k3s: true }
