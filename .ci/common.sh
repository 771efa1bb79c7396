# Settings and functions for .ci/run and its steps. Changes to the repository's root directory.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_TERM_COLOR=never RUST_BACKTRACE=1

# Splitting a crate helps a machine with idle processors. Here it only repeats the work on shared code.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=${CARGO_PROFILE_DEV_CODEGEN_UNITS:-1}

export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/.ci/rustc}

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

# The server, the simulator and the protocol models share one release build. It contains the
# canaries, which are off unless they are named.
release=(
    --locked --release -p strandline-cli -p strandline-simulator -p strandline-models
    --features strandline-cli/canary,strandline-simulator/canary
)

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

# Naming a test makes cargo choose the same features as for `test_simulators`.
build_release() {
    cargo build "${release[@]}" --bins --test seeds --test simulated
}

# Runs the named slow tests of whole servers in virtual time. Optimised, they take an eighth of the time.
test_simulated_servers() {
    cargo test "${release[@]}" --test simulated -- --ignored "$@"
}

test_simulators() {
    cargo test "${release[@]}" --lib --bin strandline-simulator --test seeds "$@"
}

# Naming the default members makes cargo reuse what `cargo test` has built.
test_corpora() {
    cargo test --locked -p strandline -p strandline-cli -p strandline-fuzz --test corpora "$@"
}

# The dependencies of these two packages change the features of basic crates such as libc and serde.
# They cannot reuse what `cargo test` has built, so they share a second build.
test_with_other_stores() {
    cargo test --locked "${unoptimised[@]}" -p strandline-benches -p strandline-openraft "$@" -- --show-output
}

# Usage: test_portably CARGO_ARGUMENTS... -- FILTERS...
# Runs tests on the portable disk backend, except those of what only the Linux backend does.
test_portably() {
    STRANDLINE_TEST_PORTABLE=1 cargo test --locked --no-fail-fast "${time_limit[@]}" "$@" "${with_slow[@]}" \
        --skip platform::linux:: --skip sync_method::uring:: --skip sync_method::mixed:: \
        --skip a_cold_read_fetches_only_its_own_pages
}

have cargo || . "$HOME/.cargo/env"

# The step `install` puts the Python clients here.
PATH=$PWD/target/ci/venv/bin:$PATH

# It also puts Redis 8 and Valkey here, if it can.
[ ! -x target/ci/redis/bin/redis-server ] ||
    export STRANDLINE_TEST_REDIS_8=$PWD/target/ci/redis/bin/redis-server
[ ! -x target/ci/valkey/bin/valkey-server ] ||
    export STRANDLINE_TEST_VALKEY=$PWD/target/ci/valkey/bin/valkey-server
