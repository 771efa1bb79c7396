# Runs steps for .ci/run, keeps their output and their times, and prints the summary at the end.

LOGS=target/ci/logs
mkdir -p "$LOGS"

# A second run would delete the record of this one's failures.
exec 9>target/ci/lock
flock --nonblock 9 || { echo "another .ci/run is running in this checkout"; exit 2; }
rm -f "$LOGS"/*

invocation=".ci/run${*:+ $*}"

describe_checkout() {
    local commit
    commit=$(git rev-parse --short=12 HEAD 2>/dev/null) || commit=unknown
    echo "commit $commit$([ -z "$(git status --porcelain 2>/dev/null)" ] || echo ' with uncommitted changes')"
}
checkout=$(describe_checkout)

finish() {
    local code=$?
    [ ! -e "$LOGS/failed" ] || code=1
    [ "$(describe_checkout)" = "$checkout" ] || checkout+=", but the checkout changed during the run"
    jobs -p | xargs -r kill 2>/dev/null || true
    .ci/summary "$LOGS" "$code" "$SECONDS" "$invocation" "$checkout"
    exit "$code"
}
trap finish EXIT
# Without these, the summary of an interrupted run would show a pass.
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

is_strict=
be_strict() {
    is_strict=1
    use_new_seed
}

# Runs the named steps in order. Each line of output starts with its step, because lanes print at once.
steps() {
    local name TIMEFORMAT
    for name in "$@"; do
        [ -x ".ci/steps/$name" ] || { echo "no step '$name'; there are:" $(ls .ci/steps); exit 2; }
    done

    for name in "$@"; do
        TIMEFORMAT="--- $name: %0R s elapsed, %0U s user, %0S s system"
        # The shell makes background jobs ignore these signals, which some tests send. Without the subshell,
        # `time` would also count another lane that ends meanwhile.
        (
            time env --default-signal=INT,QUIT ".ci/steps/$name" 9>&- 2>&1 | tee "$LOGS/$name.log" |
                LC_ALL=C sed -u "s/^/[$name] /" || echo "$name" >>"$LOGS/failed"
        ) 2>>"$LOGS/times"

        if [ -n "$is_strict" ] && grep -aqE '^ *skipped: ' "$LOGS/$name.log"; then
            echo "a strict run allows no skipped check" | tee -a "$LOGS/$name.log"
            echo "$name" >>"$LOGS/failed"
        fi
    done
}

# Usage: when_idle COMMAND... &
# Gives a background job only the processor time that nothing else wants.
when_idle() {
    local own=$BASHPID
    chrt --idle --pid 0 "$own" || renice -n 19 "$own"
    "$@"
}
