# Settings and functions for .ci/run and its steps. Changes to the repository's root directory.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_TERM_COLOR=never RUST_BACKTRACE=1

have() {
    command -v "$1" >/dev/null 2>&1
}

# Reports a check that cannot run on this machine. The summary counts these lines.
skip() {
    printf 'skipped: %s\n' "$*"
}

# The seed of the random tests. It is fixed, so that a change fails only for what it has changed, and
# far from the small seeds that are written in the tests. A server ignores variables with this prefix.
export STRANDLINE_TEST_SEED=${STRANDLINE_SEED:-${STRANDLINE_TEST_SEED:-233795778}} PYTHONHASHSEED=0
[ -z "${STRANDLINE_SEED:-}" ] || export CI_IS_REPLAY=1
unset STRANDLINE_SEED

# Replaces the fixed seed for a long run, unless STRANDLINE_SEED has chosen one.
use_new_seed() {
    [ -n "${CI_IS_REPLAY:-}" ] || STRANDLINE_TEST_SEED=$((RANDOM << 15 | RANDOM))
    echo "to repeat the random choices, set STRANDLINE_SEED=$STRANDLINE_TEST_SEED"
}

# Usage: check COMMAND...
# Runs one check of a step. The code 77 means that it has skipped itself. After a failure the step goes
# on, and fails at its end. The arguments of a step, if it has any, select the checks whose commands
# start with them.
check() {
    trap end_checks EXIT
    [ ${#selected[@]} = 0 ] || [[ " ${selected[*]} " = *" $1 "* ]] || return 0
    checked+=("$1")

    local output code TIMEFORMAT='took %0R s elapsed, %0U s user, %0S s system'
    output=$(mktemp)
    echo "== $*"
    # In a condition, `set -e` would have no effect inside the command.
    set +e
    time (set -e; "$@") 2>&1 | tee "$output"
    code=${PIPESTATUS[0]}
    set -e

    if [ "$code" != 0 ] && [ "$code" != 77 ]; then
        failures+=("$(tail -n 12 "$output" | sed 's/^/| /')" "FAILED: $* (status $code)")
    fi
    rm "$output"
}
selected=("$@") checked=() failures=()

# Repeats the end of each failed check, because a long log is often read, or kept, only from its end.
end_checks() {
    local code=$? name
    for name in "${selected[@]}"; do
        [[ " ${checked[*]} " = *" $name "* ]] || failures+=("there is no check named $name")
    done
    [ ${#failures[@]} = 0 ] || { printf '%s\n' "${failures[@]}"; code=1; }
    exit "$code"
}

# The steps share three builds. The first is that of a plain `cargo test`, in target/debug/.
#
# The second is that of `cargo test-server`. Its own directory lets it run beside the first.
server=(--locked --target-dir target/server)

# The third is the optimised build of the server, the simulator and the protocol models. It contains
# the canaries, which are off unless they are named, so it stays out of target/release/.
release=(
    --locked --release --target-dir target/ci/canaries -p strandline-cli -p strandline-simulator
    -p strandline-models --features strandline-cli/canary,strandline-simulator/canary
)
binary=${BINARY:-$PWD/target/ci/canaries/release/strandline}
simulator=target/ci/canaries/release/strandline-simulator

# For short tests that cannot reuse what `cargo test` has built, optimisation costs more than it saves.
unoptimised=(
    --config 'profile.dev.package.strandline-disk.opt-level=0'
    --config 'profile.dev.package.strandline-wal.opt-level=0'
    --config 'profile.dev.package.strandline-engine.opt-level=0'
    --config 'profile.dev.package.strandline-replication.opt-level=0'
)

# Arguments of a test program that add the slow tests. The other ignored tests write golden files.
with_slow=(--include-ignored --skip write_missing)

# Arguments of `cargo test` that end a test program that hangs. Its output names the tests that were
# still running.
time_limit=(--config 'target."cfg(all())".runner="timeout -k 10 1800"')

# Arguments of `cargo test` for the quick tests and for the slow ones. The output of passing tests is shown
# so that the summary can count their "skipped:" lines. Many slow tests mostly wait, so more of them run
# at once than there are processors.
quick_tests=("${time_limit[@]}" --no-fail-fast -- --show-output --skip write_missing)
slow_tests=(--tests "${quick_tests[@]}" --ignored --test-threads $(($(nproc) + 1)))

# Naming a test makes cargo choose the same features as for `test_simulators`.
build_release() {
    cargo build "${release[@]}" --bins --test seeds --test simulated
}

# Runs the named slow tests of whole servers in virtual time. Optimised, they take an eighth of the time.
test_simulated_servers() {
    cargo test "${release[@]}" --test simulated -- --ignored "$@"
}

test_simulators() {
    cargo test "${release[@]}" --lib --bin strandline-simulator --test seeds --test slot_move "$@"
}

# This builds only the crates that the models need.
test_protocols() {
    cargo test "${release[@]}" --test protocols "$@"
}

# The server turns on the features for TLS, S3 and encryption in these two packages of the engine's half.
# `cargo test` leaves them off.
test_server() {
    cargo test-server "${server[@]}" -p strandline-node -p strandline-backup "$@"
}

# Usage: end_to_end SCRIPT ARGUMENTS...
# Runs a script of that folder on the optimised server, for at most $limit seconds.
end_to_end() {
    local command=("./$1")
    [[ $1 != *.py ]] || command=(python3 "$1")
    (cd server/tests/system/end_to_end && timeout -k 5 "${limit:-240}" "${command[@]}" "${@:2}" --binary "$binary")
}

fuzz() {
    timeout -k 5 400 "$binary" fuzz "$@" --seed 1
}

# Usage: fuzz_with_strace FAULT ARGUMENTS...
# Injects a fault once, unless strace is missing or may not attach to a process that is not its child.
fuzz_with_strace() {
    local report code=0
    report=$(fuzz cluster --faults "$@" --seconds 1 2>&1) || code=$?
    if grep -E 'cannot start strace|strace cannot attach.*not permitted' <<<"$report" | sed 's/^/skipped: /'; then
        return 77
    fi
    echo "$report"
    return "$code"
}

# Usage: finds ANOMALY ARGUMENTS...
# Expects an anomaly from a canary. The run stops at its first finding, so it is usually short.
finds() {
    local report
    if [[ $("$binary" fuzz cluster --help) != *--canary* ]]; then
        skip "$binary was built without the feature canary"
        return 77
    fi
    report=$(fuzz "${@:2}" --seconds 120) || true
    grep -E "^FAILED: ($1)" <<<"$report" | sed 's/^FAILED/found/' && return
    printf '%s\nexpected to find: %s\n' "$report" "$1"
    return 1
}

# Usage: test_portably CARGO_ARGUMENTS... -- FILTERS...
# Runs tests on the portable disk backend, except those of what only the Linux backend does.
test_portably() {
    STRANDLINE_TEST_PORTABLE=1 cargo test --locked --no-fail-fast "${time_limit[@]}" "$@" "${with_slow[@]}" \
        --skip platform::linux:: --skip sync_method::uring:: --skip sync_method::mixed:: \
        --skip a_cold_read_fetches_only_its_own_pages
}

# Installs Debian packages. RUNLEVEL=1 keeps Debian from starting the servers among them.
install_packages() {
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(sudo -n)
    "${as_root[@]}" apt-get update -q &&
        "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -yq --no-install-recommends "$@"
}

macos=aarch64-apple-darwin windows=x86_64-pc-windows-msvc
required_rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
# The features of the library that need no C compiler.
pure_features=backup,encryption,metrics,replicated,s3,simulation,tls,typed

# Usage: rustup_has_required TARGETS...
rustup_has_required() {
    have rustup &&
        rustup toolchain install "$required_rust" --no-self-update --profile minimal --component rust-src "${@/#/--target=}"
}

# Usage: use_rust_for TARGETS...
# Makes the rest of a check use a compiler that has the standard library's source and its builds for these
# targets, or skips the check. That is the required Rust if rustup can install it. Otherwise it is the
# newest that conda-forge has, so the check must pass --ignore-rust-version to cargo.
use_rust_for() {
    if rustup_has_required "$@"; then
        export RUSTUP_TOOLCHAIN=$required_rust
        return
    fi

    # These two targets share one compiler, so that their checks share their builds.
    local targets=("$macos" "$windows")
    [ $# = 0 ] || [[ " ${targets[*]} " = *" $1 "* ]] || targets=("$@")
    local prefix=$PWD/target/ci/rust-$required_rust-${targets[0]}
    if [ ! -x "$prefix/bin/cargo" ] && have micromamba; then
        # A standard library only works with the compiler that built it, and not every package says so.
        local packages=(rust rust-src "${targets[@]/#/rust-std-}") package version
        version=$(for package in "${packages[@]}"; do
            micromamba search --override-channels --channel conda-forge "$package" |
                awk '$1 == "Version" && $2 ~ /^[0-9]/ { print $2 }'
        done | sort --version-sort | sed -n 1p)
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
            "${packages[@]/%/=$version}" || rm -rf "$prefix"
    fi
    [ -x "$prefix/bin/cargo" ] || { skip "a compiler for ${targets[*]} needs micromamba or rustup"; exit 77; }

    PATH=$prefix/bin:$PATH
    rustc --version
    if [[ $(rustc --version) = 'rustc 1.94.'* ]]; then
        # This became stable in Rust 1.95.
        export RUSTC_BOOTSTRAP=1 RUSTFLAGS='-Zcrate-attr=feature(atomic_try_update)'
    fi
}

# Makes the rest of a check use the required Rust, and no later one, or skips the check.
use_required_rust() {
    [[ $(rustc --version) != "rustc $required_rust."* ]] || return 0
    rustup_has_required || { skip "rustup cannot install Rust $required_rust"; exit 77; }
    export RUSTUP_TOOLCHAIN=$required_rust
}

have cargo || . "$HOME/.cargo/env"

# The step `install` puts the Python clients here.
PATH=$PWD/target/ci/venv/bin:$PATH

# The step `applications` puts Node.js here, unless the machine has the right version.
PATH=$PWD/target/ci/node/bin:$PATH

# The step `install` also puts Redis 8 and Valkey here, if it can.
[ ! -x target/ci/redis/bin/redis-server ] ||
    export STRANDLINE_TEST_REDIS_8=$PWD/target/ci/redis/bin/redis-server
[ ! -x target/ci/valkey/bin/valkey-server ] ||
    export STRANDLINE_TEST_VALKEY=$PWD/target/ci/valkey/bin/valkey-server
