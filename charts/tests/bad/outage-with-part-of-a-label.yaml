# refused: a * stands for a whole label
openInOutage: ["harbor-*.corp.example/*"]
