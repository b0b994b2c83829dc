name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of a rolling upgrade builds the previous release from the history.
          fetch-depth: 0
      - name: Install Rust
        # The oldest supported version, so that a new release of clippy cannot fail an unchanged tree.
        run: |
          rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
          rustup default 1.100
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Test
        # As root, because with CI=true a test that lacks a privilege fails.
        run: sudo --preserve-env env "PATH=$PATH" scripts/test.sh full
