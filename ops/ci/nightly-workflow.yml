# GitHub Actions workflow: runs each campaign of ops/nightly every night, in a job of its own.
# GitHub runs it once it is moved to .github/workflows/nightly.yml; see ops/docs/contributing.md.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    name: ${{ matrix.campaign }}
    runs-on: ubuntu-latest
    container:
      image: debian:12
      # The fault tests create network namespaces, and the container campaign creates control groups.
      options: --privileged --init --cgroupns host
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        campaign: [lint, seeds, schedules, tests, mutation, upstream, zookeeper-3.10, soak, containers]
    steps:
      - run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade tests run earlier commits.
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2 # for ops/ci/newest and the container campaign
      - run: .ci/install
      - run: ops/nightly ${{ matrix.campaign }}
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: nightly-${{ matrix.campaign }}
          path: build/nightly
