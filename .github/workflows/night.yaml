# What is too slow for each change, and what can fail without one. It builds from nothing.
name: night
on:
  schedule: [{ cron: "17 1 * * *" }]
  workflow_dispatch:
permissions: { contents: read }
jobs:
  # The README's command, on a machine that has only Rust and a C compiler.
  basic:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .github/prepare rust
      # Ubuntu restricts user namespaces, and with CI set a skipped test fails. The other job runs those tests.
      - run: env --unset=CI ./test
  test:
    strategy:
      fail-fast: false
      matrix: { steps: [all, install advisories] }
    runs-on: ubuntu-24.04
    # The limit of hosted runners.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        # A scene installs an earlier chart from the history.
        with: { persist-credentials: false, fetch-depth: 0 }
      - run: .github/prepare container
      - run: e2e/container env CI=1 ./test ${{ matrix.steps }}
