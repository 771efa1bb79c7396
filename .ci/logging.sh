# Runs steps for .ci/run, keeps their output and their times, and prints the summary at the end.

LOGS=target/ci/logs
rm -rf "$LOGS"
mkdir -p "$LOGS"

describe_commit() {
    git describe --always --exclude '*' --abbrev=12 --dirty=' with uncommitted changes' 2>/dev/null || echo unknown
}
commit=$(describe_commit)

finish() {
    local code=$?
    [ ! -e "$LOGS/failed" ] || code=1
    [ "$(describe_commit)" = "$commit" ] || commit+=", but the checkout changed during the run"
    jobs -p | xargs -r kill 2>/dev/null || true
    .ci/summary "$LOGS" "$code" "$SECONDS" "$commit"
    exit "$code"
}
trap finish EXIT

are_skips_forbidden=
forbid_skips() {
    are_skips_forbidden=1
}

# Runs the named steps in order. Each line of output starts with its step, because lanes print at once.
steps() {
    local name TIMEFORMAT
    for name in "$@"; do
        [ -x ".ci/steps/$name" ] || { echo "no step '$name'; there are:" $(ls .ci/steps); exit 2; }
    done

    for name in "$@"; do
        TIMEFORMAT="--- $name: %0R s elapsed, %0U s user, %0S s system"
        # The shell makes background jobs ignore these signals, which some tests send.
        {
            time env --default-signal=INT,QUIT ".ci/steps/$name" 2>&1 | tee "$LOGS/$name.log" |
                LC_ALL=C sed -u "s/^/[$name] /" || echo "$name" >>"$LOGS/failed"
        } 2>>"$LOGS/times"

        if [ -n "$are_skips_forbidden" ] && grep -aqE '^ *skipped: ' "$LOGS/$name.log"; then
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
