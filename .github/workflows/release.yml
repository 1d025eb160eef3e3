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
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: llvm-tools
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: tools
          create-args: python=3.15 gcc=16
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      # With its specs, this GCC links static programs that crash. Its own glibc is frozen, and built for newer processors.
      - name: Let GCC link static programs with Ubuntu's glibc
        run: |
          cd "$MAMBA_ROOT_PREFIX/envs/tools"
          rm lib/gcc/*/*/specs
          sysroot=$(echo ./*-conda-linux-gnu/sysroot)
          rm -r "$sysroot"
          ln -s / "$sysroot"
      - name: Check that the tag is the version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid mokv | sed 's/.*[#@]//')"
      - run: sudo apt-get update && sudo apt-get install --yes dnsmasq-base
      - run: make dist install-test
      # Ubuntu lets only root create the namespaces of this check, so the last step has skipped it.
      - name: Check that the static binary resolves names
        run: |
          tar -xzf target/dist/mokv-*-linux.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          sudo tests/deploy/install/names target/tools "$RUNNER_TEMP/mokv"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: target/dist/mokv-*
  wheels:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      # It builds in a manylinux container, so the wheel also runs with an older glibc than the runner's.
      - uses: PyO3/maturin-action@v1
        with:
          rust-toolchain: 1.100.1
          manylinux: "2_28"
          args: --locked --manifest-path client/python/Cargo.toml --out target/wheels
      - uses: PyO3/maturin-action@v1
        with:
          rust-toolchain: 1.100.1
          command: sdist
          args: --manifest-path client/python/Cargo.toml --out target/wheels
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: tools
          create-args: python=3.15 pip
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      - name: Check that the wheel installs and loads
        run: pip install target/wheels/*.whl && python -c 'import mokv; mokv.Client()'
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ matrix.runner }}
          path: target/wheels/*
  publish:
    needs: [dist, wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/download-artifact@v8
        with:
          path: target/artifacts
      # Each architecture brings the same chart.
      - run: install -D -m 644 -t target/dist target/artifacts/ubuntu-*/mokv-*.tar.gz target/artifacts/ubuntu-24.04/mokv-*.tgz
      - name: Publish the images and the chart
        run: >-
          sudo --preserve-env=HOME,PATH,REGISTRY_USER,REGISTRY_PASSWORD,IMAGE_SOURCE
          packaging/publish target/tools target/dist "ghcr.io/$GITHUB_REPOSITORY"
        env:
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
          IMAGE_SOURCE: ${{ github.server_url }}/${{ github.repository }}
      - name: Draft the release
        run: >-
          gh release create "$GITHUB_REF_NAME" --draft --generate-notes target/dist/*
          target/artifacts/wheels-*/*.whl target/artifacts/wheels-ubuntu-24.04/*.tar.gz
          --notes "Install with \`helm install kv oci://ghcr.io/${GITHUB_REPOSITORY,,}/charts/mokv --version ${GITHUB_REF_NAME#v}\`."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
