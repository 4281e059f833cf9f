# refused: the pin base cannot unpack
pins: [{ name: base, images: ["debian:12"], unpack: true }]
