name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        # Simulators, chaos runs and fuzzers, and then all other long tests.
        selection: ["--minutes 90", "-k 'not fresh_seeds'"]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # Network faults and power cuts need root.
      - run: sudo RINGLOG_PYTHON="$(command -v python)" tools/test --long ${{ matrix.selection }}
