# Builds the files of a release, and publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]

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
          python-version: "3.14"
      - name: Check that the tag names the version
        run: test "$GITHUB_REF_NAME" = "v$(cat raftkv_client/VERSION)"
      - run: make check dist image docs
      - uses: actions/upload-artifact@v4
        with:
          name: raftkv-${{ github.ref_name }}
          path: |
            dist/
            site/
          if-no-files-found: error
