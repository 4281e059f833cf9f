# A tag such as v0.7.0 passes the gate, and then publishes the packages, and the signed image and chart.
# Those are ghcr.io/OWNER/REPOSITORY and oci://ghcr.io/OWNER/charts/darner; the variable REGISTRY selects another host,
# with the variable REGISTRY_USERNAME and the secret REGISTRY_PASSWORD as its login.
# After the first release, check that both are public.
name: release
on:
  push: { tags: ["v*"] }
permissions: { contents: read }
jobs:
  test:
    uses: ./.github/workflows/change.yaml
  publish:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    permissions: { contents: write, packages: write, id-token: write }
    env: { REGISTRY: "${{ vars.REGISTRY || 'ghcr.io' }}" }
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: .github/prepare rust
      - uses: actions/setup-python@v6
        with: { python-version: "3.15" }
      - uses: actions/setup-go@v6
        with: { go-version: "1.27", cache: false }
      - uses: sigstore/cosign-installer@v4.1.2
      # skopeo, Helm and cosign all read Docker's login.
      - uses: docker/login-action@v3
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ vars.REGISTRY_USERNAME || github.actor }}
          # GitHub's token must not go to another host.
          password: ${{ env.REGISTRY == 'ghcr.io' && github.token || secrets.REGISTRY_PASSWORD }}
      - run: ./package release "$GITHUB_REF_NAME" amd64 arm64 archive deb rpm sbom push "$REGISTRY/${GITHUB_REPOSITORY,,}" sign
        # Level 3 with LTO saves a pull about a tenth of its CPU time, but the build takes too much time and memory for users.
        # Only these flags override the levels that Cargo.toml gives to single crates.
        env:
          CARGO_PROFILE_DIST_LTO: fat
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_RUSTFLAGS: -Copt-level=3
          CARGO_TARGET_AARCH64_UNKNOWN_LINUX_MUSL_RUSTFLAGS: -Copt-level=3
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes target/package/darner* target/package/SHA256SUMS
        env: { GH_TOKEN: "${{ github.token }}" }
