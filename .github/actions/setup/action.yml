name: Set up
description: Installs Rust, Go, Java, Python, Node.js and micromamba. The scripts in .ci install everything else.
runs:
  using: composite
  steps:
    # A fixed version, because a newer clippy brings new warnings.
    - run: |
        rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
        rustup default 1.100
      shell: bash
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
        micromamba-binary-path: ${{ runner.temp }}/micromamba-bin/micromamba
    - run: echo "$RUNNER_TEMP/micromamba-bin" >> "$GITHUB_PATH"
      shell: bash
