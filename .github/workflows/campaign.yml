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
        part: [properties, simulation, known-bugs, chaos, doubling, upgrade, kubernetes, consumers, benchmarks, proxies, fuzzing]
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # release 0.1.0 is built from the history
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/campaign ${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: campaign-${{ matrix.part }}
          path: |
            target/campaign/*.log
            target/campaign/*.figures
