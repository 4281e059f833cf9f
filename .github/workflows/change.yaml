# Each change passes the same gate as on a developer's machine. A release calls this workflow too.
name: change
on:
  push: { branches: [main] }
  pull_request:
  workflow_call:
permissions: { contents: read }
concurrency: { group: "change-${{ github.ref }}", cancel-in-progress: true }
jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .github/prepare container
      - uses: actions/cache@v6
        with:
          path: |
            /tmp/darner-target/cargo/registry
            /tmp/darner-target/debug/build
            /tmp/darner-target/tools
          key: gate-${{ hashFiles('Cargo.toml', 'Cargo.lock', '.cargo/config.toml', 'e2e/install', 'e2e/container') }}
      - run: e2e/container .ci/run
        env: { DARNER_TARGET_VOLUME: /tmp/darner-target }
      # The container's files belong to root.
      - run: sudo chown -R "$USER" /tmp/darner-target
