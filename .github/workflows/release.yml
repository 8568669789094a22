# Builds the files of a release, and publishes nothing.
name: Release

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.15
      - run: make check dist image docs
      - uses: actions/upload-artifact@v4
        with:
          name: raftkv-${{ github.sha }}
          path: |
            dist/
            site/
          if-no-files-found: error
