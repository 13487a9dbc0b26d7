# Runs the two halves of .ci/run on every push and pull request. The release workflow calls it too.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        half: [core, platforms]
    runs-on: ubuntu-latest
    container:
      image: debian:12
      options: --privileged --init # The fault tests create network namespaces and mount small disks.
    timeout-minutes: 90
    steps:
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade tests run earlier commits.
      - run: git config --global --add safe.directory "$PWD"
      - id: toolchain
        uses: mamba-org/setup-micromamba@v2
        with:
          environment-file: ops/ci/toolchain.yml
          init-shell: none
      - run: echo "${{ steps.toolchain.outputs.environment-path }}/bin" >>"$GITHUB_PATH"
      - run: .ci/run ${{ matrix.half }}
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: durations-${{ matrix.half }}
          path: build/ci/*.durations
