"""The types of a keyspace's keys and values, and the names under which it records them.

The names are those of Rust's types, so programs in both languages can share a keyspace.
"""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from itertools import accumulate
from os import PathLike
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, get_args, get_origin

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    # A plain `Keyspace` holds bytes. Python itself has these defaults only from 3.13 on.
    K = TypeVar("K", default=bytes)
    V = TypeVar("V", default=bytes)
    T = TypeVar("T", default=Any)
else:
    from typing import TypeVar

    K = TypeVar("K")
    V = TypeVar("V")
    T = TypeVar("T")

Path: TypeAlias = str | PathLike[str]
Seconds: TypeAlias = float | timedelta


@dataclass(frozen=True)
class Codec(Generic[T]):
    """Stores values through your own pair of functions.

    A keyspace records `name`, and refuses a codec with another one. It must not contain NUL, `+` or `@`.
    If a function raises `KeyError`, the call raises `ValueError`, so that the key does not seem to be missing.
    """

    name: str
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


@dataclass(frozen=True)
class RustType(Generic[T]):
    """The type of the keys or values of a keyspace that a Rust program uses too, without its modules.

    A key type consists of `String`, `Vec<u8>`, `bool`, `f64`, integers of up to 64 bits, and tuples of them. A value of
    any type is MessagePack, in which a struct is a `dict`. Its fields are not checked.
    """

    name: str


class ByteVec(bytes):
    """Bytes that are stored like a `Vec<u8>` or an array of `u8` in a value of Rust, and not as a binary string.

    A read returns them in this class. Rust needs that form inside a tagged or untagged enum and a flattened struct.
    """

    __slots__ = ()


_json_encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))

# A key that may have been converted to a string, and so may equal another.
_CONVERTED_KEY = re.compile(r'"(?:-?\d[\d.e+-]*|true|false|null)":')


def _refuse_equal_keys(pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("two keys of a dict are the same string in JSON, so one would be lost; use strandline.MSGPACK")


def _encode_json(value: object) -> bytes:
    text = _json_encoder.encode(value)
    if _CONVERTED_KEY.search(text):
        json.loads(text, object_pairs_hook=_refuse_equal_keys)
    return text.encode()


def _decode_json(stored: bytes) -> Any:
    return json.loads(stored.decode())


def _encode_pickle(value: object) -> bytes:
    # Every supported version of Python reads this protocol.
    return pickle.dumps(value, 5)


JSON: Codec[Any] = Codec("Json", _encode_json, _decode_json)
"""Values as the module `json` converts them: a tuple returns as a list, and the keys of a `dict` as strings."""

MSGPACK: RustType[Any] = RustType("MessagePack")
"""Values that consist of `None`, `bool`, `int`, `float`, `str`, `bytes`, `list` and `dict`."""

PICKLE: Codec[Any] = Codec("Pickle", _encode_pickle, pickle.loads)
"""Any value that can be pickled. Reading one can run code, so use it only for a store that you trust."""

_SCALARS: dict[type, str] = {str: "String", int: "i64", float: "f64", bool: "bool"}

NativeTypes: TypeAlias = tuple[str, str, tuple[Callable[[Any], bytes], Callable[[bytes], Any]] | None]


def _name_of_part(part: object) -> str:
    if get_origin(part) is tuple and (fields := get_args(part)):
        names = [_name_of_part(field) for field in fields]
        return f"({', '.join(names)}{',' if len(names) == 1 else ''})"
    if part is bytes:
        return "Vec<u8>"
    if isinstance(part, type) and part in _SCALARS:
        return _SCALARS[part]
    raise TypeError(
        f"keys cannot consist of {part!r}; pass bytes, str, int, float, bool, or a type such as tuple[str, int]"
    )


def _name_of_keys(keys: object) -> str:
    if keys is None or keys is bytes:
        return "Bytes"
    return keys.name if isinstance(keys, RustType) else _name_of_part(keys)


def _name_of_values(values: object) -> str:
    if values is None or values is bytes:
        return "Bytes"
    if isinstance(values, (Codec, RustType)):
        return values.name
    if isinstance(values, type) and values in _SCALARS:
        return _SCALARS[values]
    raise TypeError(
        f"values cannot be {values!r}; pass bytes, str, int, float, bool, strandline.JSON, strandline.MSGPACK, "
        "strandline.PICKLE or a strandline.Codec"
    )


def native_types(keys: object, values: object) -> NativeTypes:
    """Returns the names of both types, and the functions of a codec."""
    functions = (values.encode, values.decode) if isinstance(values, Codec) else None
    return _name_of_keys(keys), _name_of_values(values), functions


# How Python writes a whole type, and each part of a tuple of keys.
_NAMES = {name: part.__name__ for part, name in _SCALARS.items()} | {"Bytes": "bytes"}
_VALUES = _NAMES | {JSON.name: "strandline.JSON", MSGPACK.name: "strandline.MSGPACK", PICKLE.name: "strandline.PICKLE"}
_PARTS = _NAMES | {"Vec<u8>": "bytes", "(": "tuple[", ",)": "]", ")": "]", ", ": ", "}


def explain_types(message: str) -> str:
    """Adds to the error about a keyspace of other types the arguments with which it opens."""
    found = re.search(r"it was created as <(.*, .*?)>, not <", message)
    if found is None:
        return message
    # The two names are divided by the first comma outside of all brackets.
    names = found[1]
    depths = accumulate((letter in "(<[") - (letter in ")>]") for letter in names)
    comma = next((at for at, depth in enumerate(depths) if depth == 0 and names[at] == ","), 0)
    keys, values = names[:comma], names[comma + 2 :]
    parts = re.findall(r"Vec<u8>|\w+|,\)|, |.", keys)
    is_plain = keys != "Vec<u8>" and all(part in _PARTS for part in parts)
    keys = "".join(_PARTS[part] for part in parts) if is_plain else f"strandline.RustType({keys!r})"
    own = ", or the Codec with that name" if values.isidentifier() else ""
    return f"{message}: keys={keys}, values={_VALUES.get(values) or f'strandline.RustType({values!r}){own}'}"
