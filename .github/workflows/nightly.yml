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
        selection:
          - --long --minutes 90 # simulators, chaos runs and fuzzers
          - --long -k 'not fresh_seeds'
          - peers
          # Most races have been in these.
          - full --repeat 10 -k 'shutdown or interrupt or moves or replication_factor or zookeeper'
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run earlier releases
      - if: matrix.selection == 'peers' # which also runs the first tier on this Python
        uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - if: matrix.selection == 'peers' # the runner has Go and npm
        uses: mamba-org/setup-micromamba@v2
      # Network faults and power cuts need root.
      - run: sudo env PATH="$PATH" RINGLOG_PYTHON="$(command -v python)" tools/test ${{ matrix.selection }}
      - if: failure()
        uses: ./.github/actions/upload-failed-tests
