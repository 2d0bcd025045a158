name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"  # weekly, to notice new releases of dependencies
  workflow_dispatch:

permissions:
  contents: read

env:
  UV_TORCH_BACKEND: cpu  # the CUDA build takes 5 GB of a runner's 14

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.14-bookworm  # .ci/run installs Debian's packages, as root
      options: --privileged --init --shm-size 2g  # tests create network namespaces and kill process trees
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: apt-get update -qq && apt-get install -yqq --no-install-recommends iproute2
      - run: .ci/run

  versions:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # uv cannot install from a shallow clone
          persist-credentials: false
      - run: git config --system --add safe.directory '*'  # the clone belongs to another user
      - run: apt-get update -qq && apt-get install -yqq --no-install-recommends iproute2 redis-server zookeeper
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: make versions
