name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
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
        run: sudo --preserve-env env "PATH=$PATH" .ci/run
