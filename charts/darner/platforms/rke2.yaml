# Values for RKE2.
# Helm and Flux need them only if no such node has joined yet. Argo CD always does.
mirror:
  containerd:
    distributions: { rke2: true }
