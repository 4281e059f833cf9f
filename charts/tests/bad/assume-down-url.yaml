# refused: assumeDown has "https://harbor.example"
assumeDown: ["https://harbor.example"]
