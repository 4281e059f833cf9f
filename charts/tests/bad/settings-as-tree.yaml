# refused: seed.settings.limits.uplaod is no setting
seed:
  settings:
    limits: { uplaod: 50MiB }
