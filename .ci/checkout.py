"""Checks that a clone of the repository works on Windows and on file systems that ignore case.

Git for Windows writes a symbolic link as a text file, so the repository has copies instead. This
script also checks that each copy equals its original.
"""

import pathlib
import re
import subprocess
import sys

# Windows limits a path to 260 characters by default. The rest is for the directory of the clone.
PATH_LEN_MAX = 120
DEVICE = re.compile(r'(con|prn|aux|nul|conin\$|conout\$|com\d|lpt\d) *(\.|$)', re.I)
REFUSED = re.compile(r'[<>:"\\|?*]|[^ -~]|[. ]$')
SYMBOLIC_LINK = '120000'


def name_errors(paths):
    """
    >>> list(name_errors(['src/console.rs', 'src/lib.rs', '.ci/run']))
    []
    >>> for error in name_errors(['src/Aux.rs', 'a:b/c', 'notes.', 'Docs/a', 'docs/b']):
    ...     print(error)
    a:b: use printable ASCII without <>:"\\|?*, and no dot or space at the end
    docs: differs from Docs only in case
    notes.: use printable ASCII without <>:"\\|?*, and no dot or space at the end
    src/Aux.rs: Windows reserves this name for a device
    >>> len(list(name_errors(['a' * PATH_LEN_MAX, 'b' * (PATH_LEN_MAX + 1)])))
    1
    """
    folders = {str(folder) for path in paths for folder in pathlib.PurePosixPath(path).parents[:-1]}
    spellings = {}
    for path in sorted({*paths, *folders}):
        name = path.rpartition('/')[2]
        if REFUSED.search(name):
            yield f'{path}: use printable ASCII without <>:"\\|?*, and no dot or space at the end'
        if DEVICE.match(name):
            yield f'{path}: Windows reserves this name for a device'
        if len(path) > PATH_LEN_MAX:
            yield f'{path}: a path may have at most {PATH_LEN_MAX} characters'

        first = spellings.setdefault(path.lower(), path)
        if first != path:
            yield f'{path}: differs from {first} only in case'


def original_of(path):
    """Returns the file that `path` must equal, which is usually `path` itself."""
    name = path.rpartition('/')[2]
    if path == 'server/clippy.toml':
        return 'replication/node/clippy.toml'
    if name.startswith('LICENSE-') or re.fullmatch(r'server/.*/clippy\.toml', path):
        return name
    return path


def file_errors(path, mode, attributes):
    if mode == SYMBOLIC_LINK:
        yield f'{path}: replace this symbolic link with a copy'

    is_sample = re.search(r'(^|/)(testdata|corpus)/', path)
    if 'attr/-text' not in attributes and (is_sample or 'eol=lf' not in attributes):
        yield f'{path}: Git may convert its line endings; see .gitattributes'

    original = original_of(path)
    if original != path and pathlib.Path(original).read_bytes() != pathlib.Path(path).read_bytes():
        yield f'{path}: must equal {original}; change both'


def main():
    listing = subprocess.check_output(['git', 'ls-files', '-z', '--stage', '--eol'], text=True)
    entries = [entry.split('\t', 2) for entry in listing.split('\0') if entry]

    errors = list(name_errors([path for _, _, path in entries]))
    for stage, attributes, path in entries:
        errors += file_errors(path, stage.split()[0], attributes)
    sys.exit('\n'.join(errors) or None)


if __name__ == '__main__':
    main()
