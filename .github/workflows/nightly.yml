name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    name: ${{ matrix.part }}
    # The part `platforms` fails on a machine without cgroup v1.
    runs-on: ${{ matrix.part == 'platforms' && vars.PLATFORMS_RUNNER || 'ubuntu-latest' }}
    timeout-minutes: 60
    strategy:
      fail-fast: false # each part has its own verdict
      matrix:
        part: [deterministic, processes, outside, platforms]
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 1g # tests create namespaces
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # some tests run the last release
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2 # some tests fetch programs from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run --nightly --part ${{ matrix.part }}
