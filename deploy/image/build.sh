#!/usr/bin/env bash
# Builds the image from a static binary with archive.py, and loads it into Docker:
#
#   deploy/image/build.sh [BINARY [TAG]]
#
# BINARY defaults to what ../static-binary.sh builds, TAG to evenkeel:VERSION. Nothing is pulled.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
binary="${1:-$root/target/static/evenkeel}"
archive="$(mktemp)"
trap 'rm -f "$archive"' EXIT
tag="$("$root/deploy/image/archive.py" "$binary" "$archive" "${2:-}")"
docker load --quiet --input "$archive" > /dev/null
printf '%s\n' "$tag"
