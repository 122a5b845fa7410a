#!/usr/bin/env bash
# Builds everything for a release into one folder, for this machine's architecture, and prints the files' paths:
#
#   deploy/release.sh [FOLDER]
#
# FOLDER defaults to target/dist, and must be new or empty. It stays empty unless every file was built.
# Needs Cargo with llvm-tools, Helm, dpkg-deb, binutils, Java 25 with Maven 3.10, and Python 3.15 or newer with venv and PyPI.
#
#   EVENKEEL_STATIC_BINARY  a ready binary, such as static-binary.sh builds (default: profiled-binary.sh builds one)
#   EVENKEEL_RELEASE_TAG    the git tag that is being released; it must be vVERSION
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
umask 022

fail() {
    printf '%s\n' "$1" >&2
    exit 1
}

# version_in FILE KEY prints the first version that a TOML or YAML file gives under this key.
version_in() {
    sed -nE "0,/^$2 ?[=:] \"?([^\"]+)\"?\$/s//\\1/p" "$root/$1"
}

# expect_version WHAT FOUND
expect_version() {
    [ "$2" = "$version" ] || fail "$1 is \"$2\", but Cargo.toml has version $version: make them the same"
}

check_sources() {
    local chart=deploy/helm/evenkeel/Chart.yaml python=clients/python/pyproject.toml java=clients/java/pom.xml
    expect_version "version in $chart" "$(version_in "$chart" version)"
    expect_version "appVersion in $chart" "$(version_in "$chart" appVersion)"
    expect_version "version in $python" "$(version_in "$python" version)"
    expect_version "version in $java" "$(sed -n '0,/<version>/s:.*<version>\(.*\)</version>:\1:p' "$root/$java")"
    if [ "${EVENKEEL_RELEASE_TAG:-v$version}" != "v$version" ]; then
        fail "the tag is \"$EVENKEEL_RELEASE_TAG\", but Cargo.toml has version $version: use the tag v$version"
    fi
}

check_programs() {
    local program
    for program in helm dpkg-deb readelf strip python3 mvn javac; do
        command -v "$program" > /dev/null || fail "a release needs $program: install it"
    done
}

# The archive has the layout of /usr/local, below one folder.
build_archive() {
    local name="evenkeel-$version-linux-$architecture"
    local prefix="$work/$name"
    mkdir -p "$prefix"/{bin,share/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}}
    # Keeps function names, so that panics can be read.
    strip --strip-debug -o "$prefix/bin/evenkeel" "$binary"
    chmod 0755 "$prefix/bin/evenkeel"
    "$binary" man --dir "$prefix/share/man/man1" 2> /dev/null
    "$binary" completion bash > "$prefix/share/bash-completion/completions/evenkeel"
    "$binary" completion zsh > "$prefix/share/zsh/site-functions/_evenkeel"
    "$binary" completion fish > "$prefix/share/fish/vendor_completions.d/evenkeel.fish"
    install -D -m 0644 -t "$prefix/share/doc/evenkeel" "$root/LICENSE"
    "$root/deploy/notices.py" > "$prefix/share/doc/evenkeel/THIRD-PARTY"
    install -D -m 0644 -t "$prefix/share/doc/evenkeel/examples" "$root"/deploy/{{broker,gateway}.toml,prometheus.yml} \
        "$root"/deploy/evenkeel-{broker,gateway}.service
    # Without entries for folders, unpacking leaves the owners and modes of existing folders alone.
    (cd "$work" && find "$name" -type f | sort |
        tar --create --gzip --owner=root:0 --group=root:0 --files-from=- --file="$built/$name.tar.gz")
}

# The build writes generated code beside its sources, so it runs on a copy.
build_wheel() {
    local pip=("$work/python/bin/python" -m pip --quiet --disable-pip-version-check --no-input)
    mkdir "$work/sources"
    (cd "$root" && cp --recursive --parents proto clients/python "$work/sources")
    python3 -m venv "$work/python"
    "${pip[@]}" wheel --no-deps --wheel-dir "$built" --config-settings name=evenkeel-client \
        "$work/sources/clients/python" >&2
}

# A copy without earlier builds, whose classes would end up in the jar.
build_jar() {
    mkdir "$work/java"
    tar --create --directory="$root" --exclude=target LICENSE proto clients/java | tar --extract --directory="$work/java"
    MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}" mvn --batch-mode --quiet --file "$work/java/clients/java/pom.xml" package >&2
    install -m 0644 "$work/java/clients/java/target/evenkeel-client-$version.jar" "$built"
}

if [ "$#" -gt 1 ] || [[ "${1:-}" == -* ]]; then
    printf 'usage: deploy/release.sh [FOLDER]\n' >&2
    exit 2
fi
version="$(version_in Cargo.toml version)"
check_sources
check_programs
folder="${1:-$root/target/dist}"
mkdir -p "$folder"
[ -z "$(ls -A "$folder")" ] || fail "$folder is not empty: remove it, or name another folder"

binary="${EVENKEEL_STATIC_BINARY:-}"
if [ -z "$binary" ]; then
    binary="$("$root/deploy/profiled-binary.sh")"
fi
if [ ! -f "$binary" ] || [ ! -x "$binary" ]; then
    fail "$binary: no such program; unset EVENKEEL_STATIC_BINARY to build one"
fi
binary="$(realpath "$binary")"
expect_version "the version of $binary" "$("$binary" --version | cut -d' ' -f2)"

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
built="$work/built"
mkdir "$built"
# First, because it refuses a binary that is not static.
package="$("$root/deploy/deb/build.sh" "$binary" "$built")"
architecture="$(dpkg-deb --field "$package" Architecture)"
build_archive
"$root/deploy/image/archive.py" "$binary" "$built/evenkeel-$version-linux-$architecture.oci.tar" > /dev/null
helm package "$root/deploy/helm/evenkeel" --destination "$built" > /dev/null
build_wheel
build_jar
"$root/deploy/go-archive.sh" "$built/evenkeel-client-$version-go.tar.gz"
(cd "$built" && sha256sum evenkeel* > SHA256SUMS)
mv -- "$built"/* "$folder"
printf '%s\n' "$folder"/*
