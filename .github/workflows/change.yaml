# Each change passes the same gate as on a developer's machine. A release calls this workflow too.
name: change
on:
  push: { branches: [main] }
  pull_request:
  workflow_call:
permissions: { contents: read }
concurrency: { group: "change-${{ github.ref }}", cancel-in-progress: true }
jobs:
  basic:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .github/prepare rust
      # Ubuntu restricts user namespaces, and with CI set a skipped test fails. The gate runs those tests.
      - run: env --unset=CI ./test
  gate:
    needs: basic
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .github/prepare container
      - run: e2e/container .ci/run
