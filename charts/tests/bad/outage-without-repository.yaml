# refused: openInOutage has "harbor.example"
openInOutage: ["harbor.example"]
