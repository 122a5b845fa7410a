#!/usr/bin/env bash
# Packs the Go client's module, as the folder `evenkeel`:
#
#   deploy/go-archive.sh FILE
set -euo pipefail
file="$(realpath "${1:?usage: deploy/go-archive.sh FILE}")"
cd "$(dirname "${BASH_SOURCE[0]}")/../clients/go"
# The rest needs the repository.
find . -type f ! -path './tools/*' ! -path './internal/*' ! -name '*_test.go' ! -name run | sort |
    tar --create --gzip --owner=root:0 --group=root:0 --transform='s/^\./evenkeel/' --files-from=- --file="$file"
