# Runs the day's slice of ops/nightly every night.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    container:
      image: debian:12
      # The fault tests create network namespaces, and the container campaign creates control groups.
      options: --privileged --init --cgroupns host
    timeout-minutes: 150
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
      - run: .ci/install
      - run: ops/nightly
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: nightly
          path: build/nightly
