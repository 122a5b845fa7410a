name: Campaign

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    strategy:
      fail-fast: false
      matrix:
        part:
          - properties
          - simulation
          - known-bugs
          - chaos
          - doubling
          - availability
          - fill
          - floods
          - upgrade
          - kubernetes
          - consumers
          - benchmarks
          - proxies
          - fuzzing
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    env:
      # With CI set, the scripts would otherwise build and log outside the checkout.
      CARGO_TARGET_DIR: ${{ github.workspace }}/target
      # The default's 20 million records need more disk than a runner has.
      FILL_RECORDS: 1000000,5000000
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the previous release is built from the history
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/campaign ${{ matrix.part }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: campaign-${{ matrix.part }}
          path: |
            target/campaign/*.log
            target/campaign/*.figures
