# refused: --set limits.uplaod: no such setting; did you mean
seed:
  settings:
    limits: { uplaod: 50MiB }
