name: Proofs

on:
  schedule:
    - cron: "43 2 * * 6"  # weekly
  workflow_dispatch:

permissions:
  contents: read

env:
  UV_TORCH_BACKEND: cpu  # the CUDA build takes 5 GB of a runner's 14

jobs:
  proofs:
    strategy:
      fail-fast: false
      matrix:
        target:
          - proofs-joined
          - proofs-hosts
          - proofs-programs
          - proofs-frameworks
          - proofs-strategies
          - proofs-devices
          - proofs-rest
          - seeds
          - fuzz
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g  # tests create network namespaces and kill process trees
    env:
      DEBIAN_FRONTEND: noninteractive
      STRETTO_DATA: ${{ github.workspace }}/build/data
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # some proofs run earlier commits
          persist-credentials: false
      - run: git config --system --add safe.directory "$PWD"
      - run: >-
          apt-get update -qq && apt-get install -yqq --no-install-recommends
          chromium etcd-server iproute2 mpich nftables openssh-server redis-server rsync slurm-wlm zookeeper
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: micromamba create -qy -p /opt/weed -c conda-forge seaweedfs && ln -s /opt/weed/bin/weed /usr/local/bin
      - run: make .venv/.proofs
      - run: .venv/bin/python .ci/download.py data
      - if: matrix.target == 'proofs-programs'
        run: .venv/bin/python .ci/download.py programs
      # Without markers, a part also runs the tests that .ci/run skips for lack of these packages and data.
      - run: make ${{ matrix.target }} MARKERS=
