# Tests on GitHub: `make test` for a pull request, and at night also the tests that it leaves to other
# targets. Copy this file to .github/workflows/. Mounts and containers need root.
name: tests

on:
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "0 1 * * *"

jobs:
  quick:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: sudo make test

  nightly:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [test-long, test-mount, test-csi, test-images, bugs]
    steps:
      - uses: actions/checkout@v4
      - run: sudo make ${{ matrix.target }}
