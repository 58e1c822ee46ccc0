# Each change runs `.ci/run`, and builds the site and the packages.
# The slower targets run in full at night, and each random search gets an hour.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "0 1 * * *"

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 140
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of upgrades run released commits
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Let the tests' users make namespaces
        run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - run: sudo PYTHON="$(command -v python3)" bash .ci/run MINUTES=90 # mounts and containers need root

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo PYTHON="$(command -v python3)" make site dist

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-jobs
          - test-long
          - test-mount
          - test-csi
          - test-console
          - test-gateway
          - test-images
          - test-readers
          - test-stores
          - test-libraries
          - test-pythons
          - test-kernels
          - test-hosts
          - test-agents
          - bugs
          - soak
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Let the tests' users make namespaces
        run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - run: sudo PYTHON="$(command -v python3)" make ${{ matrix.target }}

  search:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        search: # each ends with the option for its first seed
          - tests.simulation.whole --workload mounts --jobs 2 --minutes 60 --start
          - tests.simulation.whole --jobs 2 --minutes 60 --start
          - tests.schedules --minutes 60 --first-seed
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo PYTHON="$(command -v python3)" make venv
      - name: Search from a seed that no earlier night has tried
        run: sudo .venv/bin/python -m ${{ matrix.search }} "$(date +%s)"
