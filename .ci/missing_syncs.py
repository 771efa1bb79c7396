"""Removes each sync in turn. A test must then fail, unless unnoticed-syncs.toml says why none does.

The syncs are found in the source, so one that no test reaches is reported too. With the feature
`canary` or debug assertions, a simulated disk skips the call that STRANDLINE_TEST_SKIP_SYNC names.
"""

import argparse
import collections
import os
import pathlib
import re
import subprocess
import sys
import tomllib

LIST = pathlib.Path('.ci/unnoticed-syncs.toml')
FOLDERS = ['admin', 'cli', 'disk', 'engine', 'replication', 'server', 'src', 'wal']
# Tests, and the two disks that carry out a sync.
IGNORED = re.compile(r'/(\w*tests|testing|fuzzing|models|examples)(/|\.rs)|^disk/src/(real|simulated)/')
TESTS = re.compile(r'^#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{.*?^\}', re.M | re.S)
CALL = re.compile(r'\.sync\(\)|\.sync_dir\(')
REACHED = re.compile(r'^reached the sync at (\S+)')
# A run is stopped at its first failure, to save the time of shrinking it or of finding more.
FAILED = re.compile(r'^shrinking the failure of (.*)|^(seed \d+ in profile \S+) FAILED|^test (\S+) \.\.\. FAILED')


def find_syncs():
    """Maps FILE:LINE of each sync to its name, which does not change when lines are added."""
    syncs = {}
    for path in sorted(path for folder in FOLDERS for path in pathlib.Path(folder).rglob('*.rs')):
        if IGNORED.search(str(path)):
            continue

        text = TESTS.sub(lambda tests: '\n' * tests[0].count('\n'), path.read_text())
        function, counts = None, collections.Counter()
        for number, line in enumerate(text.split('\n'), 1):
            code = line.split('//')[0]
            if found := re.search(r'\bfn (\w+)', code):
                function = found[1]
            if CALL.search(code):
                counts[function] += 1
                syncs[f'{path}:{number}'] = f'{path} {function} {counts[function]}'
    return syncs


def run(command, skipped):
    """Returns the first failure of the command, if any, and the syncs that it has reached."""
    reached, output = set(), []
    environment = {**os.environ, 'STRANDLINE_TEST_SKIP_SYNC': skipped}
    with subprocess.Popen(
        command.split(), env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        for line in process.stdout:
            if failed := FAILED.match(line):
                process.kill()
                return failed[failed.lastindex], reached
            reached.update(REACHED.findall(line))
            output.append(line)

    if process.returncode != 0:
        sys.exit(f'{"".join(output[-20:])}`{command}` ended with {process.returncode}, skipping "{skipped}"')
    return None, reached


def prepare(tool, command):
    """Checks that the command passes with all syncs, and adds those that it reaches."""
    failure, reached = run(command, '')
    if failure or not reached:
        sys.exit(f'`{command}` fails with all syncs: {failure or "it runs nothing, or lacks the feature canary"}')
    return tool, command, reached


def remove(call, tools):
    """Returns whether a tool notices that the call is missing, and a description of the outcome."""
    outcome = 'not reached'
    for tool, command, reached in tools:
        if call in reached:
            failure, _ = run(command, call)
            if failure:
                return True, f'caught by the {tool}, {failure}'
            outcome = 'not noticed'
    return False, outcome


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('pattern', nargs='?', default='', help='remove only the syncs whose names match')
    parser.add_argument('--unlisted', action='store_true', help='leave out the listed syncs, which take longest')
    programs = 'target/ci/canaries/release'
    # This is a default run on two slow processors, as a count that is the same on every machine.
    parser.add_argument('--fuzzer', default=f'{programs}/strandline fuzz --seed 1 --programs 300 --seconds 3600')
    parser.add_argument('--simulator', default=f'{programs}/strandline-simulator --from 1 --seeds 300 --profile all')
    # Without a choice of packages, cargo reuses what `cargo test` has built.
    parser.add_argument('--tests', default='cargo test --locked --tests --')
    parser.add_argument('--server-tests', default='cargo test-server --locked --target-dir target/server --tests --')
    arguments = parser.parse_args()

    syncs = find_syncs()
    tables = tomllib.loads(LIST.read_text())
    tests = tables.pop('tested')
    listed = {name: kind for kind, names in tables.items() for name in names}
    problems = [f'{name} is listed, but does not exist' for name in (listed | tests).keys() - syncs.values()]

    # An empty command leaves its tool out.
    tools = [prepare(tool, command) for tool in ('fuzzer', 'simulator') if (command := getattr(arguments, tool))]
    for _, _, reached in tools:
        unknown = [call for call in reached - syncs.keys() if call.split('/')[0] in FOLDERS]
        problems += [f'{call} was not found in the source' for call in unknown if not IGNORED.search(call)]

    counts = collections.Counter()
    for call, name in syncs.items():
        kind = listed.get(name)
        if not re.search(arguments.pattern, name) or (kind and arguments.unlisted):
            continue

        reaching = [tool for tool in tools if call in tool[2]]
        if name in tests and arguments.tests:
            command = arguments.server_tests if name.startswith('server/') else arguments.tests
            reaching = [prepare('tests', f'{command} --show-output {tests[name]}')]

        # The simulator is slow, so it does not repeat what the fuzzer confirms about a listed sync.
        is_caught, outcome = remove(call, reaching[:1] if kind else reaching)
        print(f'{name} ({call.split(":")[1]}): {outcome}' + (f'; listed as {kind}' if kind else ''), flush=True)
        counts['caught' if is_caught else kind or 'unexplained'] += 1

        if not is_caught and not kind:
            problems.append(f'{name} is {outcome}: extend the tests, or give the reason in {LIST}')
        if is_caught and kind in ('redundant', 'forwarded'):
            problems.append(f'{name} is {outcome}, so the reason in {LIST} is wrong')

    print(', '.join(f'{count} {kind}' for kind, count in sorted(counts.items())))
    sys.exit('\n'.join(problems) or None)


if __name__ == '__main__':
    main()
