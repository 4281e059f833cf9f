# What is too slow for each change, and what can fail without one.
name: night
on:
  schedule: [{ cron: "17 1 * * *" }]
  workflow_dispatch:
permissions: { contents: read }
jobs:
  test:
    strategy:
      fail-fast: false
      matrix: { steps: [all, install advisories] }
    runs-on: [self-hosted, linux]
    timeout-minutes: 720
    env: { CI: "1" }
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: ./test ${{ matrix.steps }}
