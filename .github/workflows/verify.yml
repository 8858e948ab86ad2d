# Runs the long suites every night. release.yml calls this workflow before it publishes.
name: verify
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
jobs:
  verify:
    strategy:
      fail-fast: false
      matrix:
        suite: # VERIFY in tools/make/verify.mk, except speed, which is a part of previous
          - simulation
          - members
          - bugs
          - crash
          - archive
          - differential
          - generated
          - cluster
          - operations
          - conformance
          - takeover
          - abuse
          - routing
          - availability
          - python
          - console
          - compiled
          - previous
          - containers
          - packages
          - platforms
          - minimal
          - current
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: python:3.15-bookworm
      options: --privileged --init # the tests start Docker engines and boot systemd
      volumes:
        - /tmp # an overlay file system cannot keep its changes on the container's own overlay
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
      - run: tools/install-packages verify
      - run: make verify-${{ matrix.suite }}
        if: matrix.suite != 'previous' || github.ref_type != 'tag' # for a tag, `make release` runs that suite
