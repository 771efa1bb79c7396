"""Tests of keyspaces whose keys and values are not bytes."""

import collections
import fractions
import itertools
import os
import pickle
import random
from typing import Any

from support import Case

import strandline
from strandline import JSON, MSGPACK, PICKLE, ByteVec, Codec, RustType


def encode_fraction(value: fractions.Fraction) -> bytes:
    return str(value).encode()


def decode_fraction(stored: bytes) -> fractions.Fraction:
    return fractions.Fraction(stored.decode())


FRACTION = Codec("Fraction", encode_fraction, decode_fraction)

SAMPLES: dict[Any, list[Any]] = {
    str: ["", "\0", "\0\0", "\x01", "a", "a\0", "ab", "é", "\uffff", "🌊"],
    int: [-(2**63), -256, -1, 0, 1, 255, 256, 2**63 - 1],
    float: [float("-inf"), -1.5, 0.0, 1e-300, 2.0, float("inf")],
    bool: [False, True],
    bytes: [b"", b"\0", b"\0\xff", b"\x01", b"\xff"],
}


class Keys(Case):
    def test_keys_sort_as_in_python(self) -> None:
        db = self.open(sync=False)
        cases = dict(SAMPLES)
        for first, second in itertools.product([str, bytes, int], [float, str]):
            cases[tuple[first, second]] = list(itertools.product(SAMPLES[first], SAMPLES[second]))
        cases[tuple[tuple[str], bool]] = [((text,), flag) for text in SAMPLES[str] for flag in SAMPLES[bool]]

        for kind, keys in cases.items():
            with self.subTest(kind):
                keyspace = db.keyspace(str(kind), keys=kind)
                keyspace.update(dict.fromkeys(reversed(keys), b""))
                self.assertEqual(list(keyspace), sorted(keys))
                self.assertEqual([key for key, _ in keyspace.range(keys[1], keys[-1])], keys[1:-1])

    def test_a_shorter_tuple_is_a_prefix_or_a_bound(self) -> None:
        tides = self.open().keyspace("tides", keys=tuple[str, int], values=float)
        tides.update({("Brest", -2): 0.8, ("Brest", 10): 6.1, ("Brest Nord", 0): 1, ("Cork", 3): 2})
        self.assertEqual(list(tides.prefix(("Brest",))), [(("Brest", -2), 0.8), (("Brest", 10), 6.1)])
        self.assertEqual(tides.count(("Brest", 0), ("Cork",)), 2)
        self.assertEqual(tides.cursor().seek(("C", 0)), (("Cork", 3), 2.0))
        tides.delete_prefix(("Brest",))
        self.assertEqual(list(tides), [("Brest Nord", 0), ("Cork", 3)])

        with self.assertRaises(KeyError) as missing:
            tides["Brest", 10]
        self.assertEqual(missing.exception.args, (("Brest", 10),))

    def test_text_has_prefixes_and_zero_has_one_key(self) -> None:
        db = self.open()
        words = db.keyspace("words", keys=str)
        words.update(dict.fromkeys(["tid", "tide", "tides", "tie"], b""))
        self.assertEqual([key for key, _ in words.prefix("tide", reverse=True)], ["tides", "tide"])

        levels = db.keyspace("levels", keys=float)
        levels[-0.0] = b"slack"
        self.assertEqual(levels[0], b"slack")

    def test_a_key_of_another_type_is_refused(self) -> None:
        db = self.open()
        cases: list[tuple[Any, object, type[Exception]]] = [
            (str, b"key", TypeError),
            (str, "\ud800", ValueError),
            (int, 1.0, TypeError),
            (int, 2**63, ValueError),
            (RustType("u8"), -1, ValueError),
            (float, float("nan"), ValueError),
            (float, 2**53 + 1, ValueError),
            (tuple[str, float], ("a", 10**400), ValueError),
            (tuple[str, int], ("a",), TypeError),
            (tuple[str, int], ("a", 1, 2), TypeError),
            (tuple[str, int], ["a", 1], TypeError),
        ]
        for kind, key, error in cases:
            keyspace = db.keyspace(str(kind), keys=kind)
            self.assertRaises(error, keyspace.put, key, b"")
            self.assertFalse(keyspace)

        self.assertRaisesRegex(TypeError, "keys=", db.get, "text")
        self.assertRaises(TypeError, db.keyspace("text", keys=str).multi_get, "one key")
        for kind in (tuple, tuple[int, ...], list[int], "str"):
            self.assertRaises(TypeError, db.keyspace, "unknown", keys=kind)
        for name in ("Tide", "(u8)", "(u8, ", "u128"):
            self.assertRaises(ValueError, db.keyspace, "unknown", keys=RustType(name))
        self.assertNotIn("unknown", db.keyspace_names())

    def test_a_range_may_end_between_two_floats(self) -> None:
        db = self.open(sync=False)
        keys = [0.0, 2.0**53, 2.0**53 + 2, 2.0**53 + 4]
        plain = db.keyspace("plain", keys=float)
        nested = db.keyspace("nested", keys=tuple[str, float, int])
        for key in keys:
            plain[key] = nested["a", key, 0] = b""

        for bound in (2**53, 2**53 + 1, 2**53 + 3, 2**63 - 1):
            self.assertEqual([key for key, _ in plain.range(0, bound)], [key for key in keys if key < bound])
            found = [key for key, _ in nested.range(("a", bound, 1))]
            self.assertEqual(found, [("a", key, 0) for key in keys if key > bound])


class Values(Case):
    def test_values_return_after_reopening(self) -> None:
        document = {"port": "Brest 🌊", "levels": [0.1, -3, None, True, {"deep": []}], "large": 2**64 - 1}
        cases: list[tuple[Any, object]] = [
            (str, "high"),
            (int, -(2**63)),
            (float, 0.1),
            (bool, False),
            (JSON, document),
            (JSON, None),
            (MSGPACK, {**document, 7: b"\xff", (1, (2,)): 0}),
            (PICKLE, {fractions.Fraction(1, 3)}),
            (FRACTION, fractions.Fraction(1, 3)),
        ]
        path = self.directory()
        with strandline.open(path) as db:
            for number, (values, value) in enumerate(cases):
                db.keyspace(str(number), keys=int, values=values)[1] = value

        db = self.open(path, read_only=True)
        for number, (values, value) in enumerate(cases):
            keyspace = db.keyspace(str(number), keys=int, values=values)
            for source in (keyspace, db.snapshot().on(keyspace), pickle.loads(pickle.dumps(keyspace))):
                self.assertEqual([source[1], source.get(1, "absent"), *source.multi_get([1])], 3 * [value])
                self.assertEqual(list(source.items()), [(1, value)])

    def test_a_value_that_would_not_return_is_refused(self) -> None:
        db = self.open()
        endless: list[object] = []
        endless.append(endless)
        cases: list[tuple[Any, object, type[Exception]]] = [
            (str, b"", TypeError),
            (int, "1", TypeError),
            (bool, 1, TypeError),
            (float, 2**53 + 1, ValueError),
            (float, fractions.Fraction(1, 3), ValueError),
            (JSON, float("nan"), ValueError),
            (JSON, [{1: "one", "1": "another"}], ValueError),
            (MSGPACK, {1, 2}, TypeError),
            (MSGPACK, 2**64, ValueError),
            (MSGPACK, endless, ValueError),
            (Codec("Text", str, bytes.decode), "not bytes", TypeError),
        ]
        for values, value, error in cases:
            keyspace = db.keyspace(str(values)[:100], values=values)
            self.assertRaises(error, keyspace.put, b"key", value)
            self.assertFalse(keyspace)
        self.assertRaisesRegex(TypeError, "strandline.JSON", db.keyspace, "unknown", values="json")

    def test_an_ordered_dict_keeps_its_order(self) -> None:
        keyspace = self.open().keyspace("orders", values=MSGPACK)
        value = collections.OrderedDict(a=1, b=2)
        value.move_to_end("a")
        keyspace[b"key"] = value
        self.assertEqual(list(keyspace[b"key"]), ["b", "a"])

    def test_a_keyspace_refuses_other_types_and_unpickles_nothing_by_itself(self) -> None:
        db = self.open()
        db.keyspace("objects", keys=str, values=PICKLE)["key"] = 1
        others = [{}, {"keys": str}, {"keys": str, "values": JSON}, {"keys": int, "values": PICKLE}]
        for types in others:
            self.assertRaisesRegex(ValueError, "`keys` and `values`", db.keyspace, "objects", **types)
        self.assertRaises(ValueError, db.existing_keyspace, "objects", keys=str, values=JSON)
        self.assertRaises(ValueError, db.keyspace, "default", values=PICKLE)
        self.assertEqual(dict(db.existing_keyspace("objects")), {b"key\0": pickle.dumps(1, 5)})
        self.assertIsNone(db.existing_keyspace("missing", keys=str))

    def test_the_encodings_are_those_of_rust(self) -> None:
        db = self.open()
        moons = db.keyspace("moons", keys=RustType("(String, u16)"), values=RustType("Moon"))
        moons["ab", 5] = {"id": 7}
        raw = db.existing_keyspace("moons")
        self.assertEqual(dict(raw), {bytes.fromhex("6162000005"): b"\x81\xa2id\x07"})

        # Rust packs a sequence of `u8` into an extension.
        raw[moons.encode_key(("ab", 6))] = bytes.fromhex("d57fc807")
        self.assertEqual(moons["ab", 6], bytes([200, 7]))
        raw[moons.encode_key(("ab", 7))] = b"\x92"
        self.assertRaisesRegex(ValueError, "another type", moons.get, ("ab", 7))

    def test_a_value_of_rust_is_written_back_as_it_was(self) -> None:
        db = self.open()
        events = db.keyspace("events", values=RustType("Event"))
        raw = db.existing_keyspace("events")
        for content in ["d57f6869", "c7037f010203", "c4026869", "a26869", "90", "81d47f01c0", "cfffffffffffffffff"]:
            raw[b"key"] = stored = b"\x81\xa4body" + bytes.fromhex(content)
            events[b"key"] = pickle.loads(pickle.dumps(events[b"key"]))
            self.assertEqual(raw[b"key"], stored)

        events[b"key"] = [ByteVec(b"hi"), b"hi"]
        self.assertEqual(raw[b"key"].hex(), "92d57f6869c4026869")
        raw[b"key"] = bytes.fromhex("8201a161c3a162")
        self.assertRaisesRegex(ValueError, "equal in Python", events.get, b"key")

    def test_the_error_about_other_types_names_arguments_that_work(self) -> None:
        db = self.open()
        keys = [bytes, str, RustType("Vec<u8>"), RustType("((u8, String), u16)"), tuple[tuple[str, bytes], int]]
        values = [bytes, int, JSON, *map(RustType, ["Vec<u8>", "(String, i64)", "BTreeMap<String, (u8, u8)>"])]
        for number, types in enumerate(itertools.product(keys, values)):
            db.keyspace(str(number), keys=types[0], values=types[1])
            with self.assertRaises(ValueError) as refusal:
                db.keyspace(str(number), keys=bool, values=PICKLE)
            arguments = str(refusal.exception).rpartition(": keys=")[2]
            db.keyspace(str(number), **eval(f"dict(keys={arguments})"))

    def test_only_an_empty_keyspace_takes_a_new_key_type(self) -> None:
        db = self.open()
        earlier = db.keyspace("users", keys=int, values=JSON)
        self.assertRaises(ValueError, db.keyspace, "users", values=JSON)
        self.assertEqual(len(earlier), 0)

        db.keyspace("users", keys=str, values=JSON)["ada"] = 1
        self.assertRaisesRegex(strandline.Error, '"users" was swapped or replaced', earlier.put, 1, 1)
        self.assertRaises(ValueError, db.keyspace, "users", keys=int, values=JSON)

    def test_another_codec_reads_and_rewrites_the_same_value_or_fails(self) -> None:
        seed = int(os.environ.get("STRANDLINE_SEED", "1"))
        chance = random.Random(seed)
        scalars = [*itertools.chain(*SAMPLES.values()), None, 2**53 + 1, 2**64 - 1, 2**70, ByteVec(b"hi")]
        codecs = [bytes, str, int, float, bool, JSON, MSGPACK, PICKLE, FRACTION]
        codecs += map(RustType, ["String", "i64", "u8", "u64", "f64", "Vec<u8>", "Moon"])

        def draw(depth: int) -> object:
            parts = [draw(depth + 1) for _ in range(chance.randrange(3 - depth))]
            return chance.choice([*chance.sample(scalars, 4), parts, dict(zip("ab", parts, strict=False))])

        db = self.open(sync=False)
        written = {id(codec): db.keyspace(str(number), values=codec) for number, codec in enumerate(codecs)}
        rewritten = 0
        for _ in range(3000):
            writer = chance.choice(codecs)
            reader = chance.choice([writer, chance.choice(codecs)])
            keyspace = written[id(writer)]
            value = fractions.Fraction(chance.randrange(9), 7) if writer is FRACTION else draw(0)
            case = f"seed {seed}: {value!r} from {writer} to {reader}"
            try:
                keyspace[b"key"] = value
            except (TypeError, ValueError):
                continue
            try:
                other = db.keyspace(keyspace.name, values=reader)
            except ValueError:
                self.assertIsNot(reader, writer, case)
                continue
            self.assertEqual(other[b"key"], value, case)
            other[b"key"] = other[b"key"]
            self.assertEqual(keyspace[b"key"], value, case)
            rewritten += 1
        self.assertGreater(rewritten, 500)

    def test_one_transaction_covers_keyspaces_of_different_types(self) -> None:
        db = self.open()
        stock = db.keyspace("stock", keys=str, values=int, expiring=True)
        orders = db.keyspace("orders", keys=int, values=JSON)
        stock.put("oars", 2, ttl=3600)
        expiry = stock.expires_at("oars")
        self.assertEqual([stock.compare_and_swap("oars", old, 3) for old in (None, 1, 2.0)], [False, False, True])
        self.assertEqual(stock.expires_at("oars"), expiry)

        def sell(tx: strandline.Transaction[str, int]) -> None:
            tx.put_keeping_ttl("oars", tx["oars"] - 1)
            tx.on(orders)[17] = {"item": "oars"}

        feed = orders.changes(db.position())
        stock.transact(sell)
        self.assertEqual((dict(stock), stock.expires_at("oars")), ({"oars": 2}, expiry))
        self.assertEqual(feed.poll(60).changes, [("put", "orders", 17, {"item": "oars"}, None)])

    def test_one_feed_follows_keyspaces_of_different_types(self) -> None:
        db = self.open()
        stock = db.keyspace("stock", keys=str, values=int, expiring=True)
        orders = db.keyspace("orders", keys=int, values=JSON)
        feed = db.changes(db.position())
        with stock.batch() as batch:
            batch.put("oars", 2, ttl=0)
            batch.on(orders)[17] = ["oars"]

        sale, expiry = feed.poll(60), feed.poll(60)
        self.assertEqual([(one.key, one.value) for one in sale.changes_in(orders)], [(17, ["oars"])])
        self.assertEqual([(one.kind, one.key) for one in expiry.changes_in(stock)], [("delete", "oars")])
        self.assertEqual([pickle.loads(pickle.dumps(one)).is_expiry for one in (sale, expiry)], [False, True])
        self.assertRaisesRegex(ValueError, "another store", sale.changes_in, self.open())

    def test_a_feed_does_not_pass_a_commit_that_it_cannot_decode(self) -> None:
        failures = [OSError("the codec is not ready")]

        def decode(stored: bytes) -> bytes:
            if failures:
                raise failures.pop()
            return stored

        db = self.open()
        keyspace = db.keyspace("own", values=Codec("Own", bytes, decode))
        before = db.position()
        feed = keyspace.changes(before)
        keyspace[b"key"] = b"value"
        self.assertRaises(OSError, feed.poll, 60)
        self.assertEqual(feed.position(), before)
        self.assertEqual(feed.poll().changes[0].value, b"value")
        self.assertEqual(feed.position(), db.position())
