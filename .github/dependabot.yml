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
      # The jar embeds Netty, so its fixes must not wait for an update of a build tool that fails.
      netty:
        patterns: ["io.netty:*"]
      java:
        patterns: ["*"]
        exclude-patterns: ["io.netty:*"]
  - package-ecosystem: pip
    directory: /clients/python
    schedule:
      interval: weekly
    # Programs may keep the older releases that the client still works with.
    versioning-strategy: increase-if-necessary
    ignore:
      # Its stubs need a protobuf at least as new as its own. Raise it by hand, together with our lowest protobuf.
      - dependency-name: grpcio-tools
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
