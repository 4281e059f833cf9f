# refused: seed.settings.limits.uplaod is no setting
seed:
  replicas: 2
  settings:
    limits: { uplaod: 50MiB }
