version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: weekly }
    # Time for a broken or malicious version to be withdrawn.
    cooldown: { default-days: 7 }
    allow: [{ dependency-type: all }]
    # .cargo/deny.toml says why.
    ignore: [{ dependency-name: idna_adapter }]
    # Few pull requests, since each runs the gate. Minor versions are apart, since they are incompatible below 1.0.
    groups:
      patch: { patterns: ["*"], update-types: [patch] }
      minor: { patterns: ["*"], update-types: [minor] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
    cooldown: { default-days: 7 }
    groups:
      actions: { patterns: ["*"] }
