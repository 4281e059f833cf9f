# Each change passes the same gate as on a developer's machine.
name: change
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
concurrency: { group: "change-${{ github.ref }}", cancel-in-progress: true }
jobs:
  test:
    # Root on Debian 12, on a machine that serves one job: see docs/CONTRIBUTING.md.
    runs-on: [self-hosted, linux]
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .ci/run
