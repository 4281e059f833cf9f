# refused: mirror.piecesPort and mirror.adminPort both use port 7421
mirror:
  adminPort: 7421
