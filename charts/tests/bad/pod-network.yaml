# refused: at '/pods/networks/0'
pods: { networks: [10.244.0.0] }
