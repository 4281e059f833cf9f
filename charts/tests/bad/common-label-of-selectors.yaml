# refused: at '/commonLabels/app.kubernetes.io
commonLabels: { app.kubernetes.io/instance: other }
