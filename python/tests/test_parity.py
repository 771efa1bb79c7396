"""Checks that each public operation of the Rust library has a counterpart in Python, or a reason why not.

The operations are the `pub fn` in src/ that are not hidden, and the methods of `Readable`. One has a counterpart if a
class in `CLASSES` has its name, or the one in `RENAMED`. An `_async` one needs that in `strandline.aio`, and an option
needs a keyword argument.
"""

import fnmatch
import inspect
import pathlib
import re
import unittest
from collections.abc import Iterator

import strandline
import strandline.aio

SOURCE = pathlib.Path(__file__).resolve().parents[2] / "src"

# What stands for each Rust type in `strandline` or `strandline.aio`. The empty name is the module itself.
CLASSES = {
    "": [""],
    "Batch": ["Batch"],
    "ChangeFeed": ["Feed"],
    "Commit": ["Commit"],
    "Cursor": ["Cursor"],
    "Db": ["Db", ""],
    "Group": ["Db"],
    "Health": ["Health"],
    "Ingestion": ["Batch"],
    "Keyspace": ["Keyspace"],
    "LeadershipFeed": ["LeadershipFeed"],
    "Node": ["Db", ""],
    "NodeOptions": ["Node"],
    "Options": ["open", "KeyspaceOptions", ""],
    "Readable": ["Snapshot"],
    "Snapshot": ["Snapshot"],
    "Transaction": ["Transaction"],
    "View": ["Snapshot"],
}

RENAMED = {
    "*::commit": "__exit__",
    "*::commit_async": "__aexit__",
    "*::contains_key": "__contains__",
    "*::contains_key_async": "contains",
    "*::delete": "discard",
    "*::delete_async": "discard",
    "*::iter": "items",
    "*::iter_async": "items",
    "*::put_with_ttl": "put",
    "*::view": "on",
    "*Feed::next_timeout": "poll",
    "ChangeFeed::next_async": "__anext__",
    "ChangeFeed::try_next": "poll",
    "Db::expiring_keyspace": "keyspace",
    "Db::group": "status",
    "Db::raw_keyspace": "existing_keyspace",
    "Db::typed_keyspace": "keyspace",
    "Group::force_remove_node": "remove_node",
    "Group::stale_snapshot": "snapshot",
    "Keyspace::current_name": "name",
    "NodeOptions::mode": "route",
    "NodeOptions::new": "address",
    "Options::durability": "sync",
    "Options::stale_replica": "stale",
}

EXCEPTIONS = {
    "State machines are only for Rust.": ["Machine*::*", "Db::register*", "Transaction::term", "Transaction::random"],
    "Arguments of `range`, and Python's iterators, do that.": ["Iter::*", "AsyncIter::*", "Keys::*"],
    "The argument `sync` of `batch` and `transaction` does that.": ["*::set_durability"],
    "The class of an exception says that.": ["Error::is_retryable"],
    "A `Codec` or a `RustType` has a name of its own.": ["Db::with_type_name"],
    "The function can return its transaction, which then has a `position`.": ["Db::transact_with_position*"],
    "Python has keyword arguments.": ["Db::options"],
    "Python would take a batch without writes for false.": ["Batch::len", "Batch::is_empty"],
    "`aio.Db.leadership` returns an async iterator.": ["LeadershipFeed::next_async"],
}

OWNER = re.compile(r"^(?:impl(?:<.*?>)? (\w+)(?!.* for )|pub trait (Readable)\b)")
FUNCTION = re.compile(r"^( {4})?(pub )?(?:const )?(?:async )?fn (\w+)")


def operations_in(text: str) -> Iterator[str]:
    owner = None
    is_hidden = False
    for line in text.split("\n#[cfg(test)]\nmod tests {")[0].splitlines():
        if found := OWNER.match(line):
            owner = None if is_hidden else found[1] or found[2]
        elif line.startswith("}"):
            owner = None
        elif (found := FUNCTION.match(line)) and not is_hidden:
            indent, is_public, name = found.groups()
            if indent and owner and (is_public or owner == "Readable") or not indent and is_public:
                yield f"{owner if indent else ''}::{name}"
        is_hidden = "#[doc(hidden)]" in line or is_hidden and line.lstrip().startswith(("#[", "///"))


def operations() -> set[str]:
    root = (SOURCE / "lib.rs").read_text(encoding="utf-8")
    hidden = " ".join(re.findall(r"#\[doc\(hidden\)\]\npub (?:use|mod) ([^;]*);", root))
    hidden_names = set(re.findall(r"\w+", re.sub(r"\w+::", "", hidden)))

    found = set()
    for file in SOURCE.rglob("*.rs"):
        # The tests of Rust programs have `strandline.testing` as their counterpart, and the others are internal.
        is_skipped = {"testing", "test_scope.rs", "keys", "store"} & set(file.relative_to(SOURCE).parts)
        if not is_skipped and file.stem not in hidden_names:
            found.update(operations_in(file.read_text(encoding="utf-8")))
    return {operation for operation in found if not hidden_names & set(operation.split("::"))}


def has_counterpart(operation: str) -> bool:
    owner, name = operation.split("::")
    renamed = [new for pattern, new in RENAMED.items() if fnmatch.fnmatchcase(operation, pattern)]
    wanted = renamed[0] if renamed else name.removesuffix("_async")

    for path in CLASSES.get(owner, []):
        module = strandline.aio if name.endswith("_async") else strandline
        found = getattr(module, path, None) if path else module
        is_option = owner.endswith("Options") and callable(found) and wanted in inspect.signature(found).parameters
        if is_option or wanted in dir(found) or wanted in getattr(found, "__annotations__", {}):
            return True
    return False


class Parity(unittest.TestCase):
    def test_each_public_operation_has_a_counterpart_or_is_an_exception(self) -> None:
        found = operations()
        self.assertLessEqual({"Db::transact", "Keyspace::put_async", "Readable::first", "::restore"}, found)

        lacking = {operation for operation in found if not has_counterpart(operation)}
        patterns = [pattern for patterns in EXCEPTIONS.values() for pattern in patterns]
        excepted = {operation for pattern in patterns for operation in fnmatch.filter(lacking, pattern)}
        self.assertEqual(sorted(lacking - excepted), [], "add these to the package, to RENAMED or to EXCEPTIONS")
        self.assertEqual([pattern for pattern in patterns if not fnmatch.filter(lacking, pattern)], [], "not needed")
