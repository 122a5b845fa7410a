#!/usr/bin/env bash
# Builds the same binary as static-binary.sh, but with a compiler that has seen the program at work, and
# prints its path:
#
#   deploy/profiled-binary.sh [FLAG for rustc]...
#
# A write then needs a fifth less processor time. This takes two release builds with two minutes of load between
# them, on a separate cluster in a temporary folder and on free ports. It needs llvm-profdata, which is in
# rustup's component llvm-tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
cargo="${CARGO:-cargo}"
rustc="${RUSTC:-rustc}"
START_WAIT_S=60 # for the cluster to elect its leaders
STOP_WAIT_S=30  # for it to exit
BENCH_S=8       # for each kind of load
# These variables may point to another cluster.
for name in "${!EVENKEEL_@}"; do unset "$name"; done

host="$("$rustc" --version --verbose | sed -n 's/^host: //p')"
profdata="$("$rustc" --print sysroot)/lib/rustlib/$host/bin/llvm-profdata"
if [ ! -x "$profdata" ]; then
    printf '%s: no such program; run: rustup component add llvm-tools\n' "$profdata" >&2
    exit 1
fi
target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"
work="$(mktemp -d)"
cluster=
stop() {
    [ -n "$cluster" ] || return 0
    # Processes write their profile when they exit.
    kill -INT "$cluster" 2> /dev/null || true
    timeout "$STOP_WAIT_S" tail --pid="$cluster" -f /dev/null || kill -9 "$cluster" 2> /dev/null || true
    cluster=
}
trap 'stop; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# If a target is named, the flags apply only to the program, not to what its build runs.
export CARGO_BUILD_TARGET="$host"
RUSTFLAGS="-C profile-generate=$work/seen" "$cargo" build --release --package evenkeel-cli --target-dir "$target/profiling" >&2
evenkeel="$target/profiling/$host/release/evenkeel"

printf 'Two minutes of load, for the compiler to learn from\n' >&2
export LLVM_PROFILE_FILE="$work/seen/%p-%m.profraw"
"$evenkeel" dev --ports auto --data-dir "$work/cluster" > "$work/dev.log" 2>&1 &
cluster=$!
deadline=$((SECONDS + START_WAIT_S))
until grep -q '^ready after' "$work/dev.log"; do
    if [ "$SECONDS" -ge "$deadline" ] || ! kill -0 "$cluster" 2> /dev/null; then
        tail -n 20 "$work/dev.log" >&2
        exit 1
    fi
    sleep 0.2
done
# These variables tell the other commands where the cluster is.
eval "$(grep -o 'export EVENKEEL_.*' "$work/dev.log")"
"$evenkeel" bench --clients 256 --seconds "$BENCH_S" >&2
"$evenkeel" bench --clients 1 --seconds "$BENCH_S" >&2
"$evenkeel" bench --clients 64 --seconds "$BENCH_S" --reads lease >&2
"$evenkeel" bench --clients 8 --seconds "$BENCH_S" --streamed --in-flight 512 >&2
"$evenkeel" bench --clients 64 --seconds "$BENCH_S" --calls >&2
# The compiler optimises for size whatever it has not seen at work, so lists and watches need some load too.
"$evenkeel" watch --prefix listed/ > /dev/null &
watcher=$!
seq --format '{"key": "listed/%05g", "value": "a value"}' 0 49999 > "$work/listed.jsonl"
"$evenkeel" import "$work/listed.jsonl" --key key --value value >&2
kill "$watcher"
for group in $(seq --format %04g 0 999); do "$evenkeel" list --prefix "listed/$group" > /dev/null; done
for _ in $(seq 10); do "$evenkeel" list --prefix listed/ > /dev/null; done
# On a busy machine it may miss its own targets, which does not matter here.
"$evenkeel" bench rebalance --rounds 3 >&2 || true
stop
"$profdata" merge --output "$work/evenkeel.profdata" "$work/seen"

RUSTFLAGS="-C profile-use=$work/evenkeel.profdata" CARGO_TARGET_DIR="$target/profiled" deploy/static-binary.sh release "$@" > /dev/null
mkdir -p "$target/static"
mv "$target/profiled/static/evenkeel" "$target/static/evenkeel"
printf '%s\n' "$target/static/evenkeel"
