# shellcheck shell=bash
# What .ci/run and .ci/campaign share: timed steps, and the installation of tools.

# step HEADING COMMAND... runs the command below its heading and prints how long it took.
step() {
    local heading="$1" began=$SECONDS
    shift
    printf '\n== %s: %s\n' "$heading" "$*"
    "$@"
    printf -- '-- %s took %d s\n' "$heading" "$((SECONDS - began))"
}

# as_root COMMAND... runs the command as root.
as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

# install_packages NAME... installs Debian packages.
install_packages() {
    # `set -e` has no effect in here if the caller checks the result.
    as_root apt-get update -qq &&
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
}

# The tools with which tests/chaos creates its networks.
install_network_tools() {
    if ! command -v ip || ! command -v nft; then
        install_packages iproute2 nftables
    fi
    ip -V
    nft --version
}

# The tools with which tests/chaos creates disks and cuts their power.
install_disk_tools() {
    if ! command -v xfs_io || ! command -v mkfs.ext4; then
        install_packages xfsprogs e2fsprogs
    fi
    xfs_io -V
}
