name: Set up
description: Installs Rust, Go, Java and micromamba. The scripts in .ci install everything else.
runs:
  using: composite
  steps:
    # A fixed version, because a newer clippy brings new warnings.
    - run: |
        rustup toolchain install 1.95.0 --profile minimal --component clippy,rustfmt
        rustup default 1.95.0
      shell: bash
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    # The oldest Java that the client supports. The runners have Maven.
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "17"
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
        micromamba-binary-path: ${{ runner.temp }}/micromamba-bin/micromamba
    - run: echo "$RUNNER_TEMP/micromamba-bin" >> "$GITHUB_PATH"
      shell: bash
