# Runs .ci/run for every pull request and push to main. release.yml calls this workflow before it publishes.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        job: [source, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.15-bookworm
      options: --privileged --init # some tests create network namespaces, and some leave orphans to be reaped
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # earlier releases are installed from the history
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2 # for `make conda-programs`
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: bash .ci/run ${{ matrix.job }}
