#!/usr/bin/env python3
"""Checks that a test lists every canary, and that every listed canary exists.

A canary is defined by `canary!("area/name")`. It is listed by a string with its name in a Rust file
that deals with canaries, or by `--canary area/name` in a step of `.ci/run`. Comments do not count.
"""

import re
import subprocess
import sys
from pathlib import Path

COMMENT = re.compile(r"^\s*//.*", re.M)
SITE = re.compile(r'canary!\(\s*"([^"]+)"')
LISTED = re.compile(r'(?:"|--canary )([a-z]+/[a-z0-9-]+)["\s]')


def main():
    paths = subprocess.check_output(["git", "grep", "-il", "canar", "--", "*.rs", ".ci/steps"], text=True)
    defined, listed = {}, {}
    for path in paths.splitlines():
        code = COMMENT.sub("", Path(path).read_text())
        defined |= dict.fromkeys(SITE.findall(code), path)
        listed |= dict.fromkeys(LISTED.findall(SITE.sub("", code)), path)

    # Other strings have the same form, such as paths and media types.
    areas = {name.split("/")[0] for name in defined}
    listed = {name: path for name, path in listed.items() if name.split("/")[0] in areas and not Path(name).exists()}

    problems = [f"{path}: no test lists the canary {name}" for name, path in defined.items() if name not in listed]
    problems += [f"{path}: there is no canary {name}" for name, path in listed.items() if name not in defined]
    print(f"{len(defined)} canaries")
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
