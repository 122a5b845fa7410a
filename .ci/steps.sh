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

# install_without_services 'UNIT...' PACKAGE... installs Debian packages for their programs: no service may start.
install_without_services() {
    local policy=/usr/sbin/policy-rc.d units installed=0
    read -r -a units <<< "$1"
    shift
    if [ -e "$policy" ]; then
        policy=
    else
        # Debian runs this before it starts a service. 101 forbids the start.
        printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" > /dev/null
        as_root chmod 0755 "$policy"
    fi
    install_packages "$@" || installed=$?
    [ -z "$policy" ] || as_root rm -f "$policy"
    # Do not start them at the next boot either, if there is systemd.
    if command -v systemctl > /dev/null; then
        as_root systemctl disable "${units[@]}" 2> /dev/null || true
    fi
    return "$installed"
}

# Debian's nginx and haproxy, behind which tests/conformance runs the clients.
install_proxies() {
    command -v nginx || install_without_services nginx nginx
    command -v haproxy || install_without_services haproxy haproxy
}

# The tools with which tests/e2e/chaos creates its networks.
install_network_tools() {
    if ! command -v ip || ! command -v nft; then
        install_packages iproute2 nftables
    fi
    ip -V
    nft --version
}

# The tools with which tests/e2e/chaos creates disks and cuts their power.
install_disk_tools() {
    if ! command -v xfs_io || ! command -v mkfs.ext4; then
        install_packages xfsprogs e2fsprogs
    fi
    xfs_io -V
}

# tool_prefix NAME prints the folder below target/tools/ into which a tool is installed.
tool_prefix() {
    realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/tools/$1"
}

# create_tool_prefix PROGRAM PACKAGE... installs packages of conda-forge into the program's prefix, unless an earlier
# run has.
create_tool_prefix() {
    local program="$1" prefix
    shift
    prefix="$(tool_prefix "$program")"
    [ ! -x "$prefix/bin/$program" ] || return 0
    if ! command -v micromamba; then
        printf '%s is missing: install it, or install micromamba to get it from conda-forge\n' "$*" >&2
        return 1
    fi
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$@"
}

# install_from_conda_forge PROGRAM PACKAGE... puts the program on the PATH, if it is missing.
install_from_conda_forge() {
    ! command -v "$1" || return 0
    create_tool_prefix "$@" || return
    # Last, so that the package's dependencies hide none of the machine's programs.
    PATH="$PATH:$(tool_prefix "$1")/bin"
}

# Go, for clients/go. An older Go fetches the toolchain that go.mod requires.
install_go() {
    install_from_conda_forge go go
    go -C clients/go version
}

# Go's linter. It is compiled here, because it cannot check code for a newer Go than the one that built it.
install_staticcheck() {
    local folder
    folder="$(tool_prefix staticcheck)/bin"
    GOBIN="$folder" GOTOOLCHAIN="$(go -C clients/go env GOVERSION)" go install honnef.co/go/tools/cmd/staticcheck@v0.8.2
    PATH="$folder:$PATH"
    staticcheck -version
}

# is_at_least VERSION COMMAND... succeeds if the first version that the command prints is this one or later.
is_at_least() {
    local wanted="$1"
    shift
    [[ "$("$@" 2> /dev/null)" =~ [0-9]+(\.[0-9]+)* ]] &&
        printf '%s\n' "$wanted" "${BASH_REMATCH[0]}" | sort --version-sort --check=quiet
}

# Java 25 and Maven 3.10, for clients/java.
install_java() {
    local maven=3.10.3 folder
    if ! is_at_least 25 javac -version; then
        create_tool_prefix javac 'openjdk=25' || return
        JAVA_HOME="$(tool_prefix javac)/lib/jvm"
        export JAVA_HOME PATH="$JAVA_HOME/bin:$PATH"
    fi
    command -v mvn || install_packages maven
    if ! is_at_least 3.10 mvn --batch-mode --version; then
        # Neither Debian nor conda-forge has it yet, so the older Maven fetches it.
        folder="$(tool_prefix maven)"
        mvn --batch-mode --quiet dependency:copy -DoutputDirectory="$folder" \
            -Dartifact="org.apache.maven:apache-maven:$maven:tar.gz:bin"
        tar --extract --file "$folder/apache-maven-$maven-bin.tar.gz" --directory "$folder"
        PATH="$folder/apache-maven-$maven/bin:$PATH"
    fi
    command -v openssl || install_packages openssl
    mvn --batch-mode --version
}

# Helm 4, with which the chart is tested and packaged.
install_helm() {
    if ! [[ "$(helm version --short 2> /dev/null)" =~ ^v?4\. ]]; then
        create_tool_prefix helm 'kubernetes-helm=4.2' || return
        # First, because the machine may have Helm 3, as GitHub's runners do.
        PATH="$(tool_prefix helm)/bin:$PATH"
    fi
    helm version --short
}

# Helm 3, and the API server on which tests/e2e/packaging upgrades the chart.
install_api_server() {
    local helm_3
    install_from_conda_forge kube-apiserver 'kubernetes-server=1.34' 'kubernetes-client=1.34' etcd
    command -v openssl || install_packages openssl
    helm_3="$(tool_prefix helm-3)"
    [ -x "$helm_3/bin/helm" ] || micromamba create --quiet --yes --prefix "$helm_3" --channel conda-forge 'kubernetes-helm=3'
    export EVENKEEL_HELM_3="$helm_3/bin/helm"
    "$EVENKEEL_HELM_3" version --short
}

# The tools with which tests/e2e/packaging runs the image and the compose files without an engine.
install_container_tools() {
    local packages=() compose=(docker compose)
    # Docker brings its own runc, and installing the distribution's would remove the engine.
    command -v runc || packages+=(runc)
    command -v ip || packages+=(iproute2)
    command -v readelf || packages+=(binutils)
    [ "${#packages[@]}" -eq 0 ] || install_packages "${packages[@]}"
    runc --version
    if ! docker compose version > /dev/null 2>&1; then
        install_from_conda_forge docker-compose 'docker-compose=5'
        compose=(docker-compose)
    fi
    if [[ "$("${compose[@]}" version --short)" == 1.* ]]; then
        printf 'Compose 1 cannot print its configuration as JSON: remove it, and run this again\n' >&2
        return 1
    fi
    "${compose[@]}" version
}

# Debian's Prometheus and promtool, which tests/e2e/monitoring uses.
install_prometheus() {
    if ! command -v prometheus || ! command -v promtool; then
        install_without_services 'prometheus prometheus-node-exporter' prometheus
    fi
    promtool --version 2>&1 | head -n 1
}

# Debian's Chromium, in which tests/e2e/console uses the console, and a font for it.
install_chromium() {
    if ! command -v chromium; then
        install_packages chromium fonts-dejavu-core
    fi
    chromium --version
}

# Python 3.15 with venv. tests/e2e/interfaces installs its PyPI packages into a virtual environment.
install_python() {
    if ! is_at_least 3.15 python3 --version || ! python3 -c 'import ensurepip, venv'; then
        create_tool_prefix python3 'python=3.15' || return
        # First, to hide the machine's Python.
        PATH="$(tool_prefix python3)/bin:$PATH"
    fi
    python3 --version
}

# The tools with which tests/e2e/machines and tests/e2e/packaging run what is installed.
install_machine_tools() {
    local packages=()
    command -v systemd-analyze && command -v systemd-sysusers || packages+=(systemd)
    command -v sudo || packages+=(sudo)
    [ -x /usr/sbin/sshd ] || install_without_services ssh openssh-server
    [ "${#packages[@]}" -eq 0 ] || install_packages "${packages[@]}"
}

# The programs that the manual's commands use.
install_manual_tools() {
    command -v curl || install_packages curl
    install_from_conda_forge rclone 'rclone=1'
}

# k6, with which tests/e2e/interfaces runs examples/k6.js.
install_k6() {
    install_from_conda_forge k6 'k6=1'
    k6 version
}

# A Python with which tests/e2e/packaging renders and validates the chart.
install_helm_python() {
    local folder
    folder="$(tool_prefix helm-python)"
    if [ -z "${EVENKEEL_HELM_PYTHON:-}" ]; then
        export EVENKEEL_HELM_PYTHON="$folder/bin/python"
        python3 -m venv "$folder"
        "$EVENKEEL_HELM_PYTHON" -m pip install --quiet 'helm-python-sdk==0.2.*' 'kubernetes-validate>=1.37'
    fi
    "$EVENKEEL_HELM_PYTHON" -c 'import helm_python, kubernetes_validate; print("Helm", helm_python.helm_sdk_version())'
}
