# A tag such as v0.2.0 publishes the packages, and the signed image and chart.
name: release
on:
  push: { tags: ["v*"] }
permissions: { contents: write, packages: write, id-token: write }
jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: sigstore/cosign-installer@v3
      - uses: docker/login-action@v3
        with: { registry: "${{ vars.REGISTRY }}", username: "${{ github.actor }}", password: "${{ github.token }}" }
      - run: ./package release "$GITHUB_REF_NAME" archive deb rpm sbom push "$REGISTRY/${GITHUB_REPOSITORY,,}" sign
        env: { REGISTRY: "${{ vars.REGISTRY }}" }
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag target/package/darner* target/package/SHA256SUMS
        env: { GH_TOKEN: "${{ github.token }}" }
