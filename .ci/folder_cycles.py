#!/usr/bin/env python3
"""Rejects an import cycle between the top-level modules of a crate.

Usage: folder_cycles.py [SOURCE_DIRECTORY...]

Without arguments, it checks every crate in the repository, and the folders in `INNER` as if they were
crates. A top-level module is a folder or a file directly in the source directory.

A name that the root of the crate or an inner folder re-exports, such as `crate::Error`, counts as the
module that defines it. Comments and tests do not count, because a link or a test may refer to a higher
layer.
"""

import graphlib
import re
import subprocess
import sys
from pathlib import Path

INNER = [Path("replication/src/raft"), Path("replication/src/group"), Path("src/roles"), Path("src/upkeep")]

COMMENT = re.compile(r"//.*")
TEST_MODULE = re.compile(r"^#\[cfg\((?:all\()?test\b[^\n]*\n(?:pub\S* )?mod \w+ \{.*?^\}", re.M | re.S)
ROOT_PATH = re.compile(r"\b(crate::|(?:super::)+)(\w+|\{[^;]*)")
RE_EXPORT = re.compile(r"^(?:pub\S* )?use (?:crate::|self::)?(\w+)::([^;]*);", re.M)


def is_test(path):
    return any(part.removesuffix(".rs").split("_")[-1] in ("test", "tests") for part in path.parts)


def read_code(path, source):
    """Returns a file without comments. In an inner folder, `crate::` then means that folder."""
    code = COMMENT.sub("", path.read_text())
    return re.sub(rf"\b(crate::|use ){source.name}::", r"\1", code) if source in INNER else code


def first_names(text):
    """Returns the names with which a path, or each path in a pair of braces, begins."""
    if not text.startswith("{"):
        return [text]
    text = text[1:]
    while (flatter := re.sub(r"\{[^{}]*\}", "", text)) != text:
        text = flatter
    return re.findall(r"(?:^|,)\s*(\w+)", text.split("}")[0])


def re_exports(source):
    """Returns for each name that the root of the crate takes from a module, that module."""
    crate = source.parent if source in INNER else source
    roots = [path for path in (crate / "lib.rs", crate / "main.rs") if path.exists()]
    code = "".join(read_code(path, source) for path in roots)
    own = read_code(source / "mod.rs", source) if source in INNER else ""
    return {
        name: folder
        for text in (code, own)
        for folder, paths in RE_EXPORT.findall(text)
        for name in re.findall(r"(\w+)\s*(?:[,}]|$)", paths)
    }


def imports(source):
    """Returns for each module the modules that it uses, each with a file that does so."""
    files = [path.relative_to(source) for path in sorted(source.rglob("*.rs"))]
    files = [path for path in files if not is_test(path) and str(path) not in ("lib.rs", "main.rs", "mod.rs")]
    graph = {path.parts[0].removesuffix(".rs"): {} for path in files}
    folders = re_exports(source)
    for path in files:
        module = path.parts[0].removesuffix(".rs")
        depth = len(path.parts) - (path.name == "mod.rs")
        code = TEST_MODULE.sub("", read_code(source / path, source))
        for start, rest in ROOT_PATH.findall(code):
            if start == "crate::" or start.count("super") == depth:
                for name in first_names(rest):
                    name = name if name in graph else folders.get(name)
                    if name in graph and name != module:
                        graph[module].setdefault(name, source / path)
    return graph


def all_sources():
    """Returns the source directory of every crate."""
    manifests = subprocess.check_output(["git", "ls-files", "*Cargo.toml"], text=True).splitlines()
    sources = [Path(manifest).with_name("src") for manifest in manifests]
    return [source for source in sources if source.is_dir()] + INNER


def main():
    status = 0
    for source in [Path(argument) for argument in sys.argv[1:]] or all_sources():
        if not source.is_dir():
            sys.exit(f"{source} is not a directory")
        graph = imports(source)
        try:
            graphlib.TopologicalSorter(graph).prepare()
        except graphlib.CycleError as error:
            cycle = error.args[1][::-1]
            print(f"the modules of {source} must import one way, but they form a cycle:")
            for user, used in zip(cycle, cycle[1:]):
                print(f"  {graph[user][used]} uses {used}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
