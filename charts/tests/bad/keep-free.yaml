# refused: keepFree
mirror:
  keepFree: 100
