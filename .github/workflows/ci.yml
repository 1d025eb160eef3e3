name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    # .ci/run may take 60 minutes. The rest is for the toolchain and the cache.
    timeout-minutes: 70
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
        id: rust
        with:
          components: clippy, rustfmt
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: tools
          create-args: python=3.15 gcc=16 gxx=16
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      # With its specs, this GCC links static programs that crash.
      - run: rm "$MAMBA_ROOT_PREFIX"/envs/tools/lib/gcc/*/*/specs
      # CI checks each entry against its own key, so any earlier cache will do.
      - uses: actions/cache@v6
        with:
          path: ~/.cache/mokv-ci
          key: ci-${{ hashFiles('**/Cargo.lock', '.cargo/*', 'tests/tools/install.sh', '**/requirements.txt', '**/package-lock.json') }}-${{ steps.rust.outputs.cachekey }}
          restore-keys: ci-
      # In a user namespace, root cannot enter a home that is closed to other users.
      - run: chmod o+x "$HOME"
      # It installs Debian packages, and makes namespaces for the tests.
      - run: sudo --preserve-env=HOME,PATH .ci/run
      # The cache is saved without root.
      - run: sudo chown --recursive "$USER" ~/.cache/mokv-ci
