//! Keys, values and types that must not be mistaken for others.
//!
//! A put refuses a typed value that would decode as another. It skips that check for a *familiar*
//! value, whose fields and variants have all passed it before (see `keys::typed::value`). Values
//! are MessagePack, in which a sequence of `u8` is *packed* into an extension of type 127.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::CString;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline::{
    AsKey, AsValue, Db, Error, KEY_LEN_MAX, KeyType, Keyspace, VALUE_LEN_MAX, ValueType,
};

use crate::{PATIENCE, copy_dir};

#[test]
fn a_key_that_would_be_misread_is_refused() {
    fn is_refused<K: AsKey<K>>(key: K) -> bool {
        matches!(key.to_key(), Err(Error::InvalidArgument(_)))
    }

    #[derive(Serialize, Deserialize, PartialEq)]
    struct Newest {
        time: Box<Reverse<u64>>,
    }

    assert!(is_refused(Reverse(1)) && is_refused((1, Reverse(1))) && is_refused([Reverse(1)]));
    assert!(is_refused(vec![Newest { time: Reverse(1).into() }]));
    assert!(is_refused(f64::NAN));
    assert!(is_refused(HashSet::from([1, 2])));
    assert!(is_refused((vec![()], 7_u8)));
    assert!(is_refused(vec![String::from("a"), String::new()]));
    // This has the bytes of `([], 0, "ab")`.
    assert!(is_refused((vec![String::new()], b'a', String::from("b"))));
}

#[test]
fn keys_with_sequences_are_read_back_in_their_order() {
    fn check<K: KeyType<Owned = K> + AsKey<K> + Ord + Clone + Debug>(mut keys: Vec<K>) {
        let db = Db::temporary().unwrap();
        let keyspace = db.typed_keyspace::<K, u8>("keys").unwrap();
        let mut batch = db.batch();
        for key in &keys {
            batch.put(&keyspace, key.clone(), 0).unwrap();
        }
        batch.commit().unwrap();

        keys.sort();
        assert_eq!(keyspace.iter().keys().map(Result::unwrap).collect::<Vec<_>>(), keys);
    }

    // The bytes 0 and 1 end a sequence and escape a byte.
    let sequences = [vec![], vec![0_u8], vec![1], vec![1, 0], vec![2]];
    let pairs = sequences.iter().flat_map(|bytes| [0, 1, 256, 257_u16].map(|n| (bytes.clone(), n)));
    check(pairs.clone().collect());
    check(pairs.clone().map(|(bytes, n)| (bytes.clone(), bytes, n)).collect());
    check(pairs.clone().map(|(bytes, n)| (bytes, String::from("\u{1}"), n)).collect());
    check(pairs.map(|(bytes, n)| (vec![(n, bytes); 2], n)).collect());
    check(["", "a"].map(|part| vec![Some(String::from(part)); 2]).to_vec());
}

#[test]
fn a_derived_key_has_a_fixed_encoding_that_keeps_its_order() {
    #[derive(Clone, Debug, PartialEq, PartialOrd, Serialize, Deserialize)]
    enum Key {
        Root,
        Depth(f32, f64),
        User { name: String, age: Option<i16> },
        Flags(BTreeMap<u8, (bool, char)>),
    }

    let user = |name: &str, age| Key::User { name: name.into(), age };
    let golden: [(Key, &[u8]); 7] = [
        (Key::Root, b"\x02"),
        (Key::Depth(-2.0, 2.0), b"\x03\x3f\xff\xff\xff\xc0\0\0\0\0\0\0\0"),
        (Key::Depth(2.0, -2.0), b"\x03\xc0\0\0\0\x3f\xff\xff\xff\xff\xff\xff\xff"),
        (user("a", None), b"\x04a\0\x02"),
        (user("a", Some(-1)), b"\x04a\0\x03\x7f\xff"),
        (user("a\0", Some(1)), b"\x04a\x01\0\0\x03\x80\x01"),
        (Key::Flags([(1, (true, 'a'))].into()), b"\x05\x01\x01\x03\0\0\0a\0"),
    ];
    assert!(golden.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1));
    for (key, bytes) in golden {
        assert_eq!(AsKey::<Key>::to_key(&key).unwrap(), bytes);
    }
}

#[test]
fn a_value_that_would_be_misread_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Shape {
        Open { sides: Option<u8> },
        Round { radius: u8 },
    }

    fn is_refused<V: Serialize + DeserializeOwned + 'static>(value: V) -> bool {
        let values = Db::temporary().unwrap().typed_keyspace::<u8, V>("values").unwrap();
        matches!(values.put(0, value), Err(Error::InvalidArgument(_)))
    }

    assert!(is_refused(Some(())));
    assert!(is_refused(Shape::Round { radius: 0 }));
    assert!(!is_refused(Shape::Open { sides: None }));
    assert!(!is_refused((0..300).collect::<HashSet<u32>>()));
}

#[test]
fn earlier_values_do_not_vouch_for_one_that_would_be_misread() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Amount {
        Small { units: u8 },
        Large { units: u64, currency: String },
    }

    #[derive(Serialize, Deserialize)]
    enum Part {
        Amounts(Vec<Amount>),
        Limit(Option<Option<u8>>),
        Note {
            #[serde(skip_serializing_if = "String::is_empty")]
            text: String,
        },
        #[serde(skip_deserializing)]
        Unreadable,
    }

    let large = |units| Part::Amounts(vec![Amount::Large { units, currency: "EUR".into() }]);
    let note = |text: &str| Part::Note { text: text.into() };
    let parts = Db::temporary().unwrap().typed_keyspace::<u8, Part>("parts").unwrap();
    for part in [Part::Amounts(vec![]), large(1000), Part::Limit(Some(Some(1))), note("a")] {
        parts.put(0, part).unwrap();
    }
    for part in [large(1), Part::Limit(Some(None)), note(""), Part::Unreadable] {
        assert!(matches!(parts.put(0, part), Err(Error::InvalidArgument(_))));
    }
}

#[test]
fn a_default_does_not_vouch_for_a_field_that_is_never_read() {
    #[derive(Serialize, Deserialize)]
    struct Page {
        #[serde(skip_deserializing)]
        visits: u8,
    }

    let pages = Db::temporary().unwrap().typed_keyspace::<u8, Page>("pages").unwrap();
    pages.put(0, Page { visits: 0 }).unwrap();
    assert!(matches!(pages.put(0, Page { visits: 1 }), Err(Error::InvalidArgument(_))));
}

#[test]
fn a_refused_put_leaves_no_index_row_in_its_batch() {
    let db = Db::temporary().unwrap();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    let value = vec![0; 8 << 20];
    let mut batch = db.batch();
    while batch.put_with_ttl(&sessions, "key", &value, PATIENCE).is_ok() {}

    // Fifteen puts fit into a batch of 128 MiB. Each is a data row and a row in the index of
    // deadlines.
    assert_eq!(batch.len(), 2 * 15);
}

/// Regression: each put serialised its value four times, and deserialised it once.
#[test]
fn a_put_serialises_a_familiar_value_once() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);

    fn counted<S: serde::Serializer>(number: &u64, out: S) -> Result<S::Ok, S::Error> {
        CALLS.fetch_add(1, Ordering::Relaxed);
        number.serialize(out)
    }

    #[derive(Serialize, Deserialize)]
    struct Order {
        #[serde(serialize_with = "counted")]
        id: u64,
        lines: Vec<(String, Option<Box<Line>>)>,
        placed: (std::time::Duration, chrono::NaiveDate, uuid::Uuid),
    }

    #[derive(Clone, Serialize, Deserialize)]
    enum Line {
        Item { count: Count<u8> },
    }

    #[derive(Clone, Serialize, Deserialize)]
    struct Count<T>(T);

    let line = Some(Box::new(Line::Item { count: Count(1) }));
    let order = |id: u64| {
        let lines = vec![(id.to_string(), line.clone()); id as usize];
        Order { id, lines, placed: Default::default() }
    };
    let orders = Db::temporary().unwrap().typed_keyspace::<u64, Order>("orders").unwrap();
    orders.put(1, order(1)).unwrap();
    CALLS.store(0, Ordering::Relaxed);
    for id in 0..10 {
        orders.put(id, order(id)).unwrap();
    }
    assert_eq!(CALLS.load(Ordering::Relaxed), 10);
}

/// Encodes a value often enough for it to become familiar.
fn make_familiar<V: AsValue<V>>(value: &V) {
    for _ in 0..32 {
        value.to_value().unwrap();
    }
}

#[test]
fn a_familiar_tagged_enum_does_not_vouch_for_one_that_would_be_misread() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Amount {
        Small { units: u8 },
        Large { units: u64, cents: u8 },
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Narrow {
            value: u8,
        },
        Wide {
            value: u128,
        },
        Amount {
            value: Amount,
        },
        Unread {
            #[serde(skip_deserializing)]
            value: u8,
        },
        Map(BTreeMap<String, u8>),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", content = "body")]
    enum Adjacent {
        Numbers(Vec<u8>),
        Amounts(Vec<Number>),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Number {
        Real(f64),
        Whole(u8),
    }

    fn check<V: AsValue<V>>(familiar: V, misread: V) {
        make_familiar(&familiar);
        assert!(matches!(misread.to_value(), Err(Error::InvalidArgument(_))));
    }

    let amount = |units| Internal::Amount { value: Amount::Large { units, cents: 1 } };
    let map = |key: &str| Internal::Map([(key.into(), 1)].into());
    check(Internal::Narrow { value: 1 }, Internal::Wide { value: 1 });
    check(amount(1000), amount(1));
    check(Internal::Unread { value: 0 }, Internal::Unread { value: 1 });
    check(map("kind"), map("type"));

    make_familiar(&Adjacent::Amounts(Vec::new()));
    check(Adjacent::Numbers(vec![1]), Adjacent::Amounts(vec![Number::Whole(1)]));
}

fn read<V: ValueType>(bytes: &[u8]) -> Result<V::Owned, Error> {
    V::decode_value(bytes.to_vec().into(), "values")
}

/// Returns the encoding of `value`, after checking that it is read back and never changes.
fn stored<V>(value: V) -> Vec<u8>
where
    V: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
{
    let encode = || AsValue::<V>::to_value(&value).unwrap().into_owned();
    let first = encode();
    make_familiar(&value);
    assert_eq!(encode(), first);

    // The second form is that of earlier versions, with each byte as a number.
    for bytes in [first.clone(), rmp_serde::to_vec_named(&value).unwrap()] {
        assert_eq!(read::<V>(&bytes).unwrap(), value);
    }
    first
}

/// Regression: each `u8` from 128 up took two bytes.
#[test]
fn bytes_in_a_typed_value_take_their_own_size() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum File {
        Photo { hash: [u8; 32], pixels: Option<Box<[u8]>> },
    }

    assert_eq!(stored(vec![1_u8, 200]), [0xd5, 127, 1, 200]);
    assert_eq!(stored(vec![1_u16, 200]), [0x92, 1, 0xcc, 200]);
    assert_eq!(stored(vec![[200_u8; 32]; 10]).len(), 351);
    assert_eq!(stored(vec![vec![], vec![200_u8; 1000]]).len(), 1006);
    let photo = File::Photo { hash: [200; 32], pixels: Some([200; 1000].into()) };
    assert_eq!(stored(photo).len(), 1059);
}

#[test]
fn bytes_are_packed_in_tagged_untagged_and_flattened_parts() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Text(String),
        Bytes(Vec<u8>),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Blob { bytes: Vec<u8>, id: [u8; 2] },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        rest: BTreeMap<String, Vec<u8>>,
    }

    for bytes in [vec![], b"text".to_vec(), vec![200; 1000]] {
        let len_max = bytes.len() + 30;
        assert!(stored(Untagged::Bytes(bytes.clone())).len() < len_max);
        assert!(stored(Tagged::Blob { bytes: bytes.clone(), id: [1, 200] }).len() < len_max);
        assert!(stored(Flat { rest: [("bytes".into(), bytes)].into() }).len() < len_max);
    }
}

/// Regression: a shorter array got the first bytes.
#[test]
fn bytes_of_another_length_are_refused() {
    let packed = stored([1_u8, 2, 3]);
    let array = vec![0x93, 1, 2, 3];
    let binary = vec![0xc4, 3, 1, 2, 3];

    for bytes in [packed, array, binary] {
        assert_eq!(read::<[u8; 3]>(&bytes).unwrap(), [1, 2, 3]);
        assert_eq!(read::<Vec<u8>>(&bytes).unwrap(), [1, 2, 3]);

        assert!(matches!(read::<[u8; 2]>(&bytes), Err(Error::WrongType { .. })));
        assert!(read::<[u8; 4]>(&bytes).is_err());
        assert!(read::<Option<(u8, u8)>>(&bytes).is_err());
        for len in 0..bytes.len() {
            assert!(read::<Vec<u8>>(&bytes[..len]).is_err());
        }
    }
}

/// Regression: packed bytes were refused, taken for text, or dropped with an optional field.
#[test]
fn packed_bytes_are_read_by_a_later_version_of_their_type() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct File {
        bytes: Vec<u8>,
        hash: [u8; 2],
        /// This type writes a binary string itself.
        name: CString,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat<T> {
        kind: String,
        #[serde(flatten)]
        rest: T,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        File(File),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Text(String),
        Bytes(Vec<u8>),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        kind: String,
        bytes: Vec<u8>,
        hash: [u8; 2],
        name: CString,
    }

    let file = || File { bytes: vec![200], hash: [1, 2], name: c"tide".into() };
    let File { bytes, hash, name } = file();
    let old = stored(Old { kind: "File".into(), bytes, hash, name });
    assert_eq!(read::<Flat<File>>(&old).unwrap().rest, file());
    assert_eq!(read::<Flat<Option<File>>>(&old).unwrap().rest, Some(file()));
    assert_eq!(read::<Tagged>(&old).unwrap(), Tagged::File(file()));

    let old = stored(b"a".to_vec());
    assert_eq!(read::<Untagged>(&old).unwrap(), Untagged::Bytes(vec![97]));
    assert_eq!(read::<Vec<Option<u64>>>(&old).unwrap(), [Some(97)]);
    assert!(read::<String>(&old).is_err());
}

/// Regression: the value was first copied with two bytes for each packed one, which made bytes far
/// slower to read than text.
#[test]
fn packed_bytes_are_decoded_in_place() {
    /// The address from which a string was decoded.
    #[derive(Serialize)]
    struct Address(usize);

    impl<'de> Deserialize<'de> for Address {
        fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
            Ok(Self(<&str>::deserialize(source)?.as_ptr().addr()))
        }
    }

    let bytes = stored((String::from("a"), vec![200_u8; 1000], String::from("b")));
    let (before, _, after) = read::<(Address, Vec<u8>, Address)>(&bytes).unwrap();
    assert!(after.0 - before.0 < bytes.len());
}

#[test]
fn packed_bytes_are_read_like_an_array_of_numbers() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Level(i128);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Tide {
        Low,
        High,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Reading {
        level: Option<Level>,
        tide: Tide,
    }

    for bytes in [stored([200_u8, 1]), stored([200_u16, 1])] {
        let reading = Reading { level: Some(Level(200)), tide: Tide::High };
        assert_eq!(read::<Reading>(&bytes).unwrap(), reading);
        assert!(read::<Vec<i8>>(&bytes).is_err());
    }
}

#[test]
fn no_other_part_is_taken_for_packed_bytes() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(rename = "_ExtStruct")]
    struct Extension((i8, CString));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Buffered {
        Pair(Extension, [u8; 1]),
    }

    // The bytes D4 7F start a packed sequence. These values contain them in every other kind of
    // MessagePack item, where unpacking must leave them alone.
    let bits = 0xd47f_d47f_d47f_d4d4_u64;
    stored((bits, 127, bits as u32, 127, bits as u16, 127, bits as u8, 127, [200_u8]));
    stored((bits as i64, 127, bits as i32, 127, bits as i16, 127, bits as i8, 127, [200_u8]));
    stored((f64::from_bits(bits), 127, f32::from_bits(bits as u32), 127, (), true, -1, [200_u8]));

    for len in [1, 2, 4, 8, 16, 0xd4, 0x1d4] {
        let binary = CString::new([0xd4, 0x7f].repeat(len)).unwrap();
        let map: BTreeMap<usize, ()> = (127..127 + len).map(|key| (key, ())).collect();
        stored((binary.clone(), "é".repeat(len), vec![127_u16; len], map, vec![200_u8; len]));
        stored((Extension((1, binary.clone())), [200_u8]));
        stored(Buffered::Pair(Extension((1, binary.clone())), [200]));

        make_familiar(&Extension((1, binary.clone())));
        assert!(AsValue::<Extension>::to_value(&Extension((127, binary))).is_err());
    }

    let long = (vec![127_u16; 0x1_00d4], "é".repeat(40_000), vec![200_u8; 70_000]);
    let bytes = AsValue::<(Vec<u16>, String, Vec<u8>)>::to_value(&long).unwrap();
    assert!(read::<(Vec<u16>, String, Vec<u8>)>(&bytes).unwrap() == long);
}

#[test]
fn a_value_is_hashed_and_ordered_like_its_bytes() {
    let db = Db::temporary().unwrap();
    for (k, v) in &[("1", "b"), ("2", "ab"), ("3", "b")] {
        db.put(k, v).unwrap();
    }
    let values = || db.iter().map(|pair| pair.unwrap().1);

    assert!(values().collect::<HashSet<_>>().contains(&b"ab"[..]));
    assert_eq!(Vec::from_iter(values().collect::<BTreeSet<_>>()), ["ab", "b"]);
}

#[test]
fn another_type_named_bytes_is_not_the_raw_one() {
    #[derive(Serialize, Deserialize)]
    struct Bytes(u64);

    let opened = Db::temporary().unwrap().typed_keyspace::<strandline::Bytes, Bytes>("default");
    assert!(matches!(opened, Err(Error::WrongType { .. })));
}

#[test]
fn programs_from_before_and_after_the_renaming_of_a_type_share_their_keyspaces() {
    #[derive(Serialize, Deserialize, PartialEq)]
    struct Account(u64);
    #[derive(Serialize, Deserialize, PartialEq)]
    struct AccountId(u8);
    #[derive(Serialize, Deserialize, PartialEq)]
    struct Customer(u64);
    #[derive(Serialize, Deserialize, PartialEq)]
    struct CustomerId(u8);

    let old = Db::temporary().unwrap();
    let partly = old.with_type_name::<Customer>("Account").unwrap();
    let new = partly.with_type_name::<CustomerId>("AccountId").unwrap();
    let open_old = |name: &str| old.typed_keyspace::<(AccountId, u64), Vec<Account>>(name).unwrap();
    let open_new =
        |db: &Db, name: &str| db.typed_keyspace::<(CustomerId, u64), Vec<Customer>>(name);

    // Beside 206 bytes, the old names of the types just fit, and the new ones would not.
    for len in [1, 206, 228] {
        let name = "a".repeat(len);
        open_old(&name).put((AccountId(1), 2), vec![Account(3)]).unwrap();
        let read = open_new(&new, &name).unwrap().get((CustomerId(1), 2)).unwrap();
        assert!(read == Some(vec![Customer(3)]));
        new.existing_keyspace::<(CustomerId, u64), Vec<Customer>>(&name).unwrap().unwrap();

        for db in [&old, &partly] {
            let error = open_new(db, &name).map(drop).unwrap_err();
            assert!(error.to_string().contains("`Db::with_type_name`"), "{error}");
        }

        let name = "b".repeat(len);
        let created = new.expiring_keyspace::<(CustomerId, u64), Vec<Customer>>(&name).unwrap();
        created.put((CustomerId(1), 2), vec![Customer(3)]).unwrap();
        assert!(open_old(&name).get((AccountId(1), 2)).unwrap() == Some(vec![Account(3)]));
    }

    for name in ["", "+Account", "@", "a\0"] {
        assert!(matches!(old.with_type_name::<Customer>(name), Err(Error::InvalidArgument(_))));
    }
}

#[test]
fn the_limits_of_an_expiring_keyspace_count_only_the_bytes_of_the_caller() {
    let db = Db::temporary().unwrap();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl(vec![0; KEY_LEN_MAX - 9], "", PATIENCE).unwrap();

    for (key_len, value_len) in [(KEY_LEN_MAX - 8, 0), (0, VALUE_LEN_MAX - 7)] {
        let put = sessions.put_with_ttl(vec![0; key_len], vec![0; value_len], PATIENCE);
        let expected = format!("has {} bytes", key_len + value_len);
        assert!(put.unwrap_err().to_string().contains(&expected));
    }
}

#[test]
#[cfg_attr(windows, ignore = "Windows may not remove a directory with an open file")]
fn a_reader_does_not_catch_up_with_another_store() {
    let dir = tempfile::tempdir().unwrap();
    let options = Db::options();
    let create = |balance| {
        let db = options.open(&dir).unwrap();
        db.typed_keyspace::<u8, u64>("balances").unwrap().put(1, balance).unwrap();
    };
    create(5);
    let reader = options.clone().read_only(true).open(&dir).unwrap();

    std::fs::remove_dir_all(&dir).unwrap();
    create(6);
    assert!(matches!(reader.catch_up(), Err(Error::Incompatible(_))));
    assert_eq!(reader.typed_keyspace::<u8, u64>("balances").unwrap().get(1).unwrap(), Some(5));
}

#[test]
#[cfg_attr(windows, ignore = "Windows may not remove a directory with an open file")]
fn a_reader_does_not_go_back_to_an_older_copy_of_its_store() {
    let parent = tempfile::tempdir().unwrap();
    let [dir, copy] = ["store", "copy"].map(|name| parent.path().join(name));
    Db::open(&dir).unwrap().put("key", "old").unwrap();
    copy_dir(&dir, &copy);
    Db::open(&dir).unwrap().put("key", "new").unwrap();
    let reader = Db::options().read_only(true).open(&dir).unwrap();

    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();
    assert!(matches!(reader.catch_up(), Err(Error::Incompatible(_))));
    assert_eq!(reader.get("key").unwrap().unwrap(), "new");
}

/// The names are those that `python/strandline/_types.py` gives to Python's types.
#[test]
fn a_keyspace_of_python_has_the_types_of_its_rust_counterpart() {
    fn is_shared<K: KeyType, V: ValueType>(names: [&str; 2]) -> bool {
        let db = Db::temporary().unwrap();
        strandline::bindings::keyspace_of_types(&db, "shared", names, false, true).unwrap();
        db.existing_keyspace::<K, V>("shared").is_ok()
    }

    assert!(is_shared::<strandline::Bytes, strandline::Bytes>(["Bytes", "Bytes"]));
    assert!(is_shared::<String, f64>(["String", "f64"]));
    assert!(is_shared::<((i64,), Vec<u8>, bool), i64>(["((i64,), Vec<u8>, bool)", "i64"]));
    assert!(!is_shared::<u64, String>(["i64", "String"]));
}
