# shellcheck shell=bash
# Divides the tests between .ci/run and .ci/campaign, and runs them on one build that both share.

cargo="${CARGO:-cargo}"
# CI starts from a fresh clone, so compiled dependencies are kept outside it. Our crates are newer, and so rebuilt.
[ -z "${CI:-}" ] || export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-/var/cache/evenkeel-ci}"

# The tests of the program `e2e` that each part of the campaign runs, as patterns for the start of their names. The gate
# runs every other test, so a new one cannot be forgotten.
declare -A suites=(
    [faults]='faults::'
    [recovery]='recovery::'
    [interfaces]='interfaces::(camunda_sdk|zeebe_client|openapi|examples|holders|exporting|k6)::
interfaces::.*(outside_the_checkout|in_four_languages|in_spring_boot|_installs_|under_every_server)'
    [console]='console::'
    [packaging]='packaging::'
    [machines]='machines::'
    [proxies]='interfaces::shipped_proxies::'
)

# Cargo names its artifacts after the wrapper, so no build without lints can pass for this one. Nothing is edited between
# the builds, so none is incremental.
linting_cargo() {
    CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER="$PWD/.ci/compile" "$cargo" "$1" --workspace --locked --features full "${@:2}"
}

# tests_of SUITE... prints the names of their tests. Fails if one has none.
tests_of() {
    local all suite
    all="$(linting_cargo test --quiet --test e2e -- --list | sed -n 's/: test$//p')"
    for suite in "$@"; do
        if ! grep -E "^(${suites[$suite]//$'\n'/|})" <<< "$all"; then
            printf 'the suite %s has no tests: correct its pattern in .ci/suites.sh\n' "$suite" >&2
            return 1
        fi
    done
}

# run_counted LOG ARGUMENT... runs `cargo test`, and sets $passed and $filtered. Fails if a test does, or is ignored, and
# if none ran.
run_counted() {
    local log="$1" status=0 failed ignored
    : > "$log.slots"
    EVENKEEL_SLOT_LOG="$log.slots" linting_cargo test --no-fail-fast "${@:2}" 2>&1 | tee "$log" || status=$?
    printf '\nThe process tests that took the most of the machine, in seconds of all of it:\n'
    sort --reverse --numeric-sort "$log.slots" | sed -n 1,20p
    if [ "$status" -ne 0 ]; then
        # The reasons are far up, between the logs of servers.
        printf '\nWhy tests failed:\n'
        grep --text --after-context=4 "^thread '.* panicked at " "$log" | cut -c 1-500 || true
        return "$status"
    fi
    read -r passed failed ignored filtered < <(awk '/^test result: / {
        for (i = 2; i <= NF; i++) {
            if ($i ~ /^passed/) passed += $(i - 1)
            if ($i ~ /^failed/) failed += $(i - 1)
            if ($i ~ /^ignored/) ignored += $(i - 1)
            if ($i ~ /^filtered/) filtered += $(i - 1)
        }
    } END { print passed + 0, failed + 0, ignored + 0, filtered + 0 }' "$log")
    if [ "$passed" -eq 0 ] || [ "$failed" -ne 0 ] || [ "$ignored" -ne 0 ]; then
        printf '%d passed, %d failed, %d were ignored and %d left out: every test must run and pass\n' \
            "$passed" "$failed" "$ignored" "$filtered" >&2
        return 1
    fi
}
