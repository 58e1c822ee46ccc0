# Campaigns on GitHub: minutes for a pull request, hours at night.
name: campaigns

on:
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "0 1 * * *"

permissions:
  contents: read

jobs:
  quick:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    env:
      SECONDS_OF_FAULTS: 120
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install '.[campaign]'
      - run: nokv-campaign run --workload publish --nemesis kill,partition --time "$SECONDS_OF_FAULTS"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: campaign
          path: nokv-campaigns

  plan:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      runs: ${{ steps.matrix.outputs.runs }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install '.[campaign]'
      - id: matrix
        run: echo "runs=$(nokv-campaign matrix)" >> "$GITHUB_OUTPUT"

  nightly:
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.plan.outputs.runs) }}
    env:
      SECONDS_OF_FAULTS: 3600
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install '.[campaign]'
      - run: pip wheel --no-deps --wheel-dir deploy .
      - run: docker build --tag nokv deploy
      - run: >-
          sudo "$(which nokv-campaign)" run --image nokv --workload ${{ matrix.workload }}
          --nemesis ${{ matrix.nemesis }} --time "$SECONDS_OF_FAULTS"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: ${{ matrix.workload }} ${{ strategy.job-index }}
          path: nokv-campaigns
