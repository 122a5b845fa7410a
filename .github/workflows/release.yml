name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/gate.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Build the release
        env:
          EVENKEEL_RELEASE_TAG: ${{ github.ref_name }}
        run: |
          source .ci/steps.sh
          rustup component add llvm-tools
          install_helm
          install_java
          deploy/release.sh
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: target/dist
          if-no-files-found: error

  # Only this job may write, and it runs none of the repository's code. A maintainer publishes the draft.
  draft:
    needs: [gate, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: built
      # The chart and the clients are the same for both.
      - run: |
          mkdir dist
          cp built/ubuntu-24.04/evenkeel* built/ubuntu-24.04-arm/*arm64* dist
          cd dist && sha256sum evenkeel* > SHA256SUMS
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes dist/*
