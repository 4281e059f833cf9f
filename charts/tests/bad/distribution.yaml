# refused: 'k8s'
mirror:
  containerd:
    distributions: { k8s: true }
