# The matrix and the soaks run as root, which power loss and partitions need. Tests whose programs the runner lacks are
# skipped, and pytest's summaries name them.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  matrix:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.11
            3.12
            3.13
            3.14
            3.15
      - run: sudo env "PATH=$PATH" make matrix

  newest:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.x"
          check-latest: true
      - run: make test TEST_ENV=newest PYTHON=python

  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        options:
          - --minutes 60 --engine sidecar
          - --minutes 60 --engine pysyncobj
          - --seeds 1000
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: sudo env "PATH=$PATH" make soak ARGS="${{ matrix.options }}"
