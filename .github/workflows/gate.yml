name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests read earlier releases from the history
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Tests mount disks and create networks.
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/run

  suites:
    strategy:
      fail-fast: false
      matrix:
        part: [faults, recovery, interfaces, console, packaging, machines, lints]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" EVENKEEL_REQUIRE_DOCKER=1 .ci/campaign ${{ matrix.part }}
