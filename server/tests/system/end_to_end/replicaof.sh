#!/usr/bin/env bash
# Tests REPLICAOF with redis-cli, as users type it: a primary and one replica, with and without a
# witness, and a primary with two replicas and a password. Processes are killed and restarted in
# every order, and every node must always have both test keys. Exits with 0 if it passed, 1 for a
# lost key or a wrong answer, 3 if it could not run, and 77 if redis-cli is missing.
#
#   ./replicaof.sh [--binary PATH]
set -u

binary=$(dirname "$0")/../../../../target/release/strandline
while [ $# -gt 0 ]; do
    case $1 in
        --binary) binary=$2; shift 2 ;;
        *) echo "usage: $0 [--binary PATH]" >&2; exit 3 ;;
    esac
done
if ! command -v redis-cli >/dev/null; then
    echo "skipped: redis-cli is missing (Debian: apt-get install redis-tools)" >&2
    exit 77
fi
if [ ! -x "$binary" ]; then
    echo "cannot run: $binary is missing: cargo build --release -p strandline-cli" >&2
    exit 3
fi
binary=$(realpath "$binary")
work=$(mktemp -d "${TMPDIR:-/tmp}/strandline-replicaof.XXXXXX") || exit 3
declare -A pids ports flags
failed=0 checks=0

cleanup() {
    for name in "${!pids[@]}"; do kill -9 "${pids[$name]}" 2>/dev/null; done
    wait 2>/dev/null
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 3' INT TERM

# --- Helpers ---

free_port() {
    local port
    for _ in $(seq 200); do
        port=$((20000 + RANDOM % 12000))
        case " ${ports[*]-} $* " in *" $port "*) continue ;; esac
        if ! (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            echo "$port"
            return
        fi
    done
    echo "cannot run: no free port" >&2
    exit 3
}

# node NAME [FLAG ...]: starts a new node with an empty directory.
node() {
    local name=$1; shift
    ports[$name]=${ports[$name]:-$(free_port)}
    flags[$name]="$*"
    rm -rf "${work:?}/$name"
    start "$name"
}

# start NAME: starts or restarts a node with its flags and directory.
start() {
    local name=$1
    # Clear the output, so that an old `ready` line is not mistaken for a new one.
    : >"$work/$name.out"
    # The flags contain no spaces.
    # shellcheck disable=SC2086
    "$binary" serve --dir "$work/$name" --listen "127.0.0.1:${ports[$name]}" ${flags[$name]} \
        >"$work/$name.out" 2>>"$work/$name.log" &
    pids[$name]=$!
    for _ in $(seq 600); do
        grep -q '^ready' "$work/$name.out" && return
        kill -0 "${pids[$name]}" 2>/dev/null || break
        sleep 0.05
    done
    echo "cannot run: $name does not start:" >&2
    tail -5 "$work/$name.log" >&2
    exit 3
}

# crash NAME ...: kill -9
crash() {
    for name in "$@"; do
        kill -9 "${pids[$name]}"
        wait "${pids[$name]}" 2>/dev/null
        unset "pids[$name]"
    done
}

# Stops all nodes at the end of a scenario.
stop_all() {
    crash "${!pids[@]}"
    ports=() flags=()
}

# on NAME COMMAND ...: runs a command on a node.
on() {
    local name=$1; shift
    redis-cli -p "${ports[$name]}" ${REDISCLI_AUTH:+--no-auth-warning} "$@" 2>&1
}

note() {
    checks=$((checks + 1))
    if [ "$1" = bad ]; then
        failed=$((failed + 1))
        echo "FAILED: $2" >&2
        for log in "$work"/*.log; do echo "--- $log" >&2; tail -4 "$log" >&2; done
    fi
}

# expect ANSWER NAME COMMAND ...: checks the reply against a pattern. Retries only the errors that a
# cluster returns during an election.
expect() {
    local wanted=$1 found; shift
    for _ in $(seq 400); do
        found=$(on "$@")
        case $found in CLUSTERDOWN* | TRYAGAIN*) sleep 0.05 ;; *) break ;; esac
    done
    if [[ $found == $wanted ]]; then note good; else note bad "$*: '$found', expected '$wanted'"; fi
}

# until_is ANSWER NAME COMMAND ...: repeats the command until the reply matches the pattern.
until_is() {
    local wanted=$1 found; shift
    for _ in $(seq 400); do
        found=$(on "$@")
        if [[ $found == $wanted ]]; then note good; return; fi
        sleep 0.05
    done
    note bad "$*: '$found' for 20 s, expected '$wanted'"
}

link_is() { until_is "*master_link_status:$2*" "$1" INFO replication; }

both_keys() {
    for name in "$@"; do
        expect one "$name" GET first
        expect two "$name" GET second
    done
}

say() { echo "-- $*"; }

# --- One replica ---

one_replica_with_witness() {
    say "one replica: a primary, a replica and a witness"
    ports=([p]=$(free_port))
    ports[b]=$(free_port); ports[w]=$(free_port)
    local pp bp wp nodes
    pp=$(free_port); bp=$(free_port "$pp"); wp=$(free_port "$pp" "$bp")
    nodes="127.0.0.1:${ports[p]}@$pp,127.0.0.1:${ports[b]}@$bp,127.0.0.1:${ports[w]}@$wp"
    node p --join "$nodes"
    node b --join "$nodes"
    node w --join "$nodes" --witness yes
    # On the replica. The reply is OK whether p already leads or leadership is transferred.
    until_is 'OK*' b SLAVEOF 127.0.0.1 "${ports[p]}"
    until_is '*role:master*' p INFO replication
    expect OK p SET first one
    expect OK p SET second two
    expect 1 p WAIT 1 2000
    both_keys p b
    crash p
    local began ended
    began=$(date +%s%N)
    until_is OK b SET third three
    ended=$(date +%s%N)
    say "the replica took over; the first write after kill -9 was acknowledged after $(((ended - began) / 1000000)) ms"
    expect 'OK*' b SLAVEOF NO ONE
    both_keys b
    start p
    until_is three p GET third
    both_keys p b
    until_is '*role:slave*' p INFO replication
    # Run on the current primary by mistake. Leadership is transferred and nothing is lost.
    until_is 'OK*' b REPLICAOF localhost "${ports[p]}"
    until_is '*role:master*' p INFO replication
    both_keys p b
    expect 'ERR node 3 is a witness*' b REPLICAOF 127.0.0.1 "${ports[w]}"
    # Only the primary and the witness get this write. After the primary dies, the witness must pass
    # it on.
    crash b
    until_is OK p SET third witnessed
    crash p
    start b
    until_is witnessed b GET third
    until_is OK b SET third 'and on it goes'
    start p
    until_is one p GET first
    both_keys p b
    for order in 'p b w' 'w b p' 'b w p' 'b p w' 'p w b' 'w p b'; do
        crash p b w
        for name in $order; do start "$name"; done
        until_is one p GET first
        until_is one b GET first
        both_keys p b
        until_is OK p SET third "$order"
        expect "$order" b GET third
    done
    stop_all
}

one_replica_without_witness() {
    say "one replica: a primary and a replica, without a witness"
    node p
    node b
    expect OK p SET first one
    expect OK p SET second two
    expect OK b SLAVEOF 127.0.0.1 "${ports[p]}"
    expect 1 p WAIT 1 20000
    both_keys p b
    expect 'READONLY *' b SET third three
    # Run on the primary by mistake. Redis would erase its data.
    expect 'ERR *follows this one*' p REPLICAOF 127.0.0.1 "${ports[b]}"
    both_keys p b
    crash p
    link_is b down
    until_is '*master_link_error:*cannot be reached*' b INFO replication
    both_keys b
    start p
    link_is b up
    both_keys p b
    expect OK p SET third three
    until_is three b GET third
    for order in 'p b' 'b p'; do
        crash p b
        for name in $order; do start "$name"; done
        both_keys p b
        link_is b up
    done

    say "one replica: the primary comes back with an empty disk"
    crash p
    node p
    until_is '*master_link_refused:1*' b INFO replication
    expect '*is empty and this one has data*REPLICAOF NO ONE*DISCARD*' b INFO replication
    both_keys b
    expect 'DIVERGED *' b REPLICAOF localhost "${ports[p]}"
    both_keys b
    crash b
    start b
    both_keys b
    # To keep the data, promote the replica and let the empty node follow it.
    expect OK b REPLICAOF NO ONE
    expect OK p REPLICAOF 127.0.0.1 "${ports[b]}"
    until_is two p GET second
    both_keys p b

    say "one replica: both were written to"
    expect OK p REPLICAOF NO ONE
    expect OK p SET fork left
    expect OK b SET fork right
    expect 'DIVERGED this node has entries * DISCARD' p REPLICAOF 127.0.0.1 "${ports[b]}"
    expect left p GET fork
    expect OK p SET still writable
    expect OK p REPLICAOF 127.0.0.1 "${ports[b]}" DISCARD
    until_is right p GET fork
    both_keys p b
    stop_all
}

# --- Two replicas ---

in_every_order() {
    local round=0
    for order in 'p a b' 'p b a' 'a p b' 'a b p' 'b p a' 'b a p'; do
        crash p a b
        for name in $order; do
            start "$name"
            both_keys "$name"
        done
        # Replication resumes without any new command.
        link_is a up
        link_is b up
        round=$((round + 1))
        expect OK p SET round $round
        expect 2 p WAIT 2 20000
        expect $round a GET round
        expect $round b GET round
        both_keys p a b
    done
}

two_replicas_by_command() {
    say "two replicas: configured by commands, with a password"
    export REDISCLI_AUTH=tide
    for name in p a b; do node $name --requirepass tide; done
    expect OK p SET first one
    expect OK p SET second two
    for name in a b; do
        expect '*CONFIG SET masterauth*' $name masterauth tide
        # Without masterauth, the reply must name the missing setting.
        expect 'OK *CONFIG SET masterauth*' $name REPLICAOF 127.0.0.1 "${ports[p]}"
        expect OK $name CONFIG SET masterauth tide
        expect 'OK*' $name REPLICAOF 127.0.0.1 "${ports[p]}"
        link_is $name up
        expect '*role:slave*' $name INFO replication
    done
    expect 2 p WAIT 2 20000
    both_keys a b
    expect '*connected_slaves:2*' p INFO replication
    # Run on the primary by mistake, without masterauth. It must stay writable.
    expect 'ERR *follows this one*' p REPLICAOF 127.0.0.1 "${ports[a]}"
    expect OK p SET second two
    in_every_order

    say "two replicas: the primary comes back with an empty disk"
    crash p
    node p --requirepass tide
    for name in a b; do
        until_is '*master_link_refused:1*' $name INFO replication
        both_keys $name
    done
    expect OK p SET other thing
    sleep 0.3
    both_keys a b
    # Promote a and let b follow it. The old primary discards its data.
    expect OK a REPLICAOF NO ONE
    expect OK b REPLICAOF 127.0.0.1 "${ports[a]}"
    link_is b up
    expect OK p CONFIG SET masterauth tide
    expect 'DIVERGED *' p REPLICAOF 127.0.0.1 "${ports[a]}"
    expect thing p GET other
    expect OK p REPLICAOF 127.0.0.1 "${ports[a]}" DISCARD
    until_is two p GET second
    both_keys p a b
    expect OK a SET third three
    expect 2 a WAIT 2 20000
    expect three p GET third
    expect three b GET third
    stop_all
    unset REDISCLI_AUTH
}

two_replicas_by_configuration() {
    say "two replicas: configured by flags and a file"
    export REDISCLI_AUTH=tide
    node p --requirepass tide
    node a --requirepass tide --masterauth tide --replicaof 127.0.0.1 "${ports[p]}"
    printf 'requirepass "tide"\nmasterauth tide\nslaveof 127.0.0.1 %s\n' "${ports[p]}" >"$work/b.conf"
    node b --config "$work/b.conf"
    expect OK p SET first one
    expect OK p SET second two
    expect 2 p WAIT 2 20000
    both_keys a b
    in_every_order
    # A command overrides the startup flag, even after a crash.
    expect OK a REPLICAOF NO ONE
    crash a
    start a
    expect '*role:master*' a INFO replication
    expect 'OK*' a SLAVEOF localhost "${ports[p]}"
    link_is a up
    both_keys p a b
    # After a planned failover, p follows a, and b still follows p.
    expect OK p FAILOVER TO 127.0.0.1 "${ports[a]}"
    expect '*role:master*' a INFO replication
    expect OK a SET fourth four
    until_is four p GET fourth
    until_is four b GET fourth
    both_keys p a b
    stop_all
    unset REDISCLI_AUTH
}

one_replica_with_witness
one_replica_without_witness
two_replicas_by_command
two_replicas_by_configuration
echo "{\"checks\": $checks, \"failed\": $failed}"
[ $failed -eq 0 ]
