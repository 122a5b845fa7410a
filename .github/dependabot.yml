version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
        # We rely on their details, so each update needs a review of its own: see docs/internals/.
        exclude-patterns: ["openraft*", lsm-tree]
  - package-ecosystem: gomod
    # The benchmarks replace the client with its folder, so they must follow it.
    directories: [/clients/go, /clients/go/tools, /benches/clients/go, /benches/floods]
    schedule:
      interval: weekly
    groups:
      go:
        patterns: ["*"]
  - package-ecosystem: maven
    directory: /clients/java
    schedule:
      interval: weekly
    groups:
      java:
        patterns: ["*"]
  - package-ecosystem: pip
    directory: /clients/python
    schedule:
      interval: weekly
    # Programs may keep the older releases that the client still works with.
    versioning-strategy: increase-if-necessary
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
