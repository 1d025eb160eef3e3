name: Weekly
on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # The suites that take too long for each change.
  suite:
    strategy:
      fail-fast: false
      matrix:
        targets:
          - advisories
          - interop-full
          - control-plane
          - nodes kubeadm migrate-kubeadm migrate-statefulset
          - containers
          - chaos
          - chaos-mutations
          - power-loss
          - kernels-arm64
          - sanitizer
          - jepsen
          - model
          - soak
          - idle
          - large
          - mutations
          - fuzz FUZZ_SECONDS=120
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          # `make upgrade` builds the releases from the history.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: llvm-tools
          targets: aarch64-unknown-linux-gnu
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: tools
          create-args: python=3.15 gcc=16 gxx=16
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      # With its specs, this GCC links static programs that crash. Its own glibc is frozen, and built for newer processors.
      - name: Let GCC link static programs with Ubuntu's glibc
        # libFuzzer finds this GCC's libstdc++ by the rpath of those specs.
        if: ${{ !startsWith(matrix.targets, 'fuzz') }}
        run: |
          cd "$MAMBA_ROOT_PREFIX/envs/tools"
          rm lib/gcc/*/*/specs
          sysroot=$(echo ./*-conda-linux-gnu/sysroot)
          rm -r "$sysroot"
          ln -s / "$sysroot"
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      # The runner's older Maven fetches it.
      - name: Install Maven 3.10
        working-directory: ${{ runner.temp }}
        run: |
          mvn --batch-mode dependency:unpack -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=.
          echo "$PWD/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
      - run: sudo apt-get update && sudo apt-get install --yes ipset leiningen
      # In a user namespace, root cannot enter a home that is closed to other users.
      - run: chmod o+x "$HOME"
      - run: sudo --preserve-env=HOME,PATH make setup ${{ matrix.targets }}
