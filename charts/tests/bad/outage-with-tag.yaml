# refused: openInOutage has "docker.io/team/app:1"
openInOutage: ["docker.io/team/app:1"]
