# refused: openInOutage has "team/*"
openInOutage: ["team/*"]
