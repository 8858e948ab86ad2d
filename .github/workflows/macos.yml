# Checks the types for macOS, and that a development member, the Python client and the pytest fixture work there.
name: macos
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install --editable '.[light]' --config-settings editable_mode=compat
      - run: python -m mypy kvstore raft
      - run: python -m pytest tests/integration/cluster/test_macos.py
