# refused: mirror.settings.limits.uplaod is no setting
mirror:
  settings:
    limits.uplaod: 50MiB
