# refused: scheduler.settings.log.filter has "=="
scheduler:
  settings:
    log.filter: "=="
