# Settings and functions for .ci/run and its steps. Changes to the repository's root directory.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_TERM_COLOR=never RUST_BACKTRACE=1

# Splitting a crate helps a machine with idle processors. Here it only repeats the work on shared code.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=${CARGO_PROFILE_DEV_CODEGEN_UNITS:-1}

export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/.ci/rustc-huge-pages}

have() {
    command -v "$1" >/dev/null 2>&1
}

# Reports a check that cannot run on this machine. The summary counts these lines.
skip() {
    printf 'skipped: %s\n' "$*"
}

# Prints the first seed for random tests: STRANDLINE_SEED, or a hash of the committed code. Every
# change to the code gets new seeds, and running the same commit again repeats them.
first_seed() {
    local hash
    hash=$({ git ls-tree -r HEAD | grep -v '\.md$' | git hash-object --stdin; } 2>/dev/null || true)
    [[ $hash =~ ^[0-9a-f]{7} ]] || hash=$(printf '%07x' $((RANDOM << 12)))
    echo "${STRANDLINE_SEED:-$((16#${hash:0:7}))}"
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

# Naming a test makes cargo choose the same features as for `test_simulators`.
build_release() {
    cargo build "${release[@]}" --bins --test seeds
}

test_simulators() {
    cargo test "${release[@]}" --lib --bin strandline-simulator --test seeds "$@"
}

# Naming the default members makes cargo reuse what `cargo test` has built.
test_corpora() {
    cargo test --locked -p strandline -p strandline-cli -p strandline-fuzz --test corpora "$@"
}

have cargo || . "$HOME/.cargo/env"

# The step `install` puts the Python clients here.
PATH=$PWD/target/ci/venv/bin:$PATH

# It also puts Redis 8 and Valkey here, if it can.
[ ! -x target/ci/redis/bin/redis-server ] ||
    export STRANDLINE_TEST_REDIS_8=$PWD/target/ci/redis/bin/redis-server
[ ! -x target/ci/valkey/bin/valkey-server ] ||
    export STRANDLINE_TEST_VALKEY=$PWD/target/ci/valkey/bin/valkey-server
