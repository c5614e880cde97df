name: CI
on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
        stages: # together, what .ci/run does
          - lint types first docs
          - full --shard 1/4
          - full --shard 2/4
          - full --shard 3/4
          - full --shard 4/4
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # As root, tools/test skips nothing.
      - run: sudo RINGLOG_PYTHON="$(command -v python)" tools/test --keep-going ${{ matrix.stages }}
      - if: failure()
        uses: ./.github/actions/upload-failed-tests

  contributor: # without root, and in a shell that names another cluster
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-slim-bookworm
      options: --init
    timeout-minutes: 90
    env:
      RINGLOG_BOOTSTRAP_SERVERS: 127.0.0.1:1
      RINGLOG_CREDENTIALS: /nonexistent.key
    steps:
      - run: apt-get update && apt-get install -y git gcc libc6-dev openssl procps xz-utils
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: useradd --create-home contributor && chown -R contributor .
      - run: runuser -u contributor -- tools/test --keep-going first full
      - if: failure()
        uses: ./.github/actions/upload-failed-tests

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      COMPOSE_FILE: deploy/compose.yaml
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: docker compose up --build --wait
      - run: pip install .
      - run: tools/check_cluster 127.0.0.1:6001,127.0.0.1:6002,127.0.0.1:6003 "docker compose restart broker\$1"
      - if: failure()
        run: docker compose logs

  wheels:
    runs-on: ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, windows-latest, macos-latest] # Linux: glibc and musl
    steps:
      - uses: actions/checkout@v5
      - run: pipx run cibuildwheel==4.4.0
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.runner }}
          path: wheelhouse/*.whl

  clients: # the clients' unit tests, against the wheel
    needs: wheels
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        runner: [windows-latest, macos-latest]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v5
        with:
          name: wheels-${{ matrix.runner }}
          path: wheelhouse
      - run: grep -E '^ +(duckdb|gevent|hypothesis|pandas|polars|pyarrow|pydantic|pytest|pytest-timeout)==' setup.cfg >tests.txt
      - run: pip install wheelhouse/*-cp314-*.whl -r tests.txt
      - run: rm -r ringlog # or Python would import the sources
      - run: python -m tests.compat.platforms.client_tests -q

  macos: # the README's two commands, with Apple's bash 3.2
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: /bin/bash tools/quickstart
      - run: /bin/bash tools/test

  alpine: # the recipe of docs/install.md, and then the clients' unit tests
    needs: wheels
    runs-on: ubuntu-24.04
    container: python:3.14-alpine
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          name: wheels-ubuntu-24.04
          path: wheelhouse
      - run: rm -r ringlog # or Python would import the sources
      - run: pip install --no-deps wheelhouse/*-cp314-musllinux*.whl
      - run: pip install click cramjam crc32c kazoo msgspec prometheus-client pyzmq rich webencodings
      - run: python -c 'import ringlog.broker.server; assert ringlog.speedups.COMPILED' && ringlog --version
      - run: grep -E '^ +(gevent|hypothesis|pandas|polars|pyarrow|pydantic|pytest|pytest-timeout)==' setup.cfg >tests.txt
      - run: apk add gcc musl-dev && pip install lz4 -r tests.txt
      # DuckDB has no wheels for musl.
      - run: python -m tests.compat.platforms.client_tests -q --ignore tests/unit/client/tables/test_libraries.py
