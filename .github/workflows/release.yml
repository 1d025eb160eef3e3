name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  dist:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: llvm-tools
      - name: Check that the tag is the version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid mokv | sed 's/.*[#@]//')"
      - run: sudo apt-get update && sudo apt-get install --yes dnsmasq-base
      - run: make dist install-test
      # Ubuntu lets only root create the namespaces of this check, so the last step has skipped it.
      - name: Check that the static binary resolves names
        run: |
          tar -xzf target/dist/mokv-*-linux.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          sudo tests/install/names target/tools "$RUNNER_TEMP/mokv"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist/mokv-*
  publish:
    needs: dist
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
      # Each architecture brings the same chart.
      - run: cp ./*/mokv-*.tar.gz ubuntu-24.04/mokv-*.tgz . && sha256sum mokv-* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --generate-notes mokv-* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
