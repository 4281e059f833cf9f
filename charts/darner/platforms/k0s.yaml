# Values for k0s. See docs/how-to/kubernetes-platforms.md#k0s for the nodes.
# Helm and Flux need them only if no such node has joined yet. Argo CD always does.
mirror:
  containerd:
    distributions: { k0s: true }
