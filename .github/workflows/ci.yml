name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    # The sandbox's tests need Linux 6.12. On an older kernel they fail; they are not skipped.
    # The runner is pinned, because Ubuntu 26.04 confines Mosquitto with AppArmor.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The compatibility tests run earlier versions from git.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Allow the user namespaces that the tests of sites run in
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          SUDO: sudo

  oldest-pytorch:
    # A vehicle may keep its vendor's PyTorch, which can be as old as the extra `vehicle` allows.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt -e '.[dev]'
      - name: Downgrade PyTorch, and the libraries that depend on its version
        run: python -m pip install torch==2.10.0 accelerate torchmetrics transformers
      - run: python -m pytest tests/unit/vehicle/trainer tests/unit/library/task

  arm:
    # Real ARM processors must reproduce the digests in tests/golden, which come from x86-64.
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install a vehicle as the manual says
        run: script/install-vehicle "$RUNNER_TEMP/vehicle" && "$RUNNER_TEMP/vehicle/bin/hetertrain" --version
      - run: script/setup dev && script/mosquitto
        env:
          SUDO: sudo
      - run: >-
          .venv/bin/pytest --numprocesses auto --dist loadgroup
          tests/unit/library tests/unit/vehicle tests/integration/vehicle tests/simulation/test_pinned.py

  laptop:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: macos-latest, package: ".[lab]" }
          - { os: windows-latest, package: "." }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: python -m pip install -c constraints.txt "${{ matrix.package }}"
      - run: python script/smoke-laptop
