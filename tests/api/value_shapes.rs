//! A stored value is read as it was written, or the program is told.
//!
//! Every type here opens the keyspace under the same name, as the versions of one type would. Set
//! `STRANDLINE_SEED` to run one seed of the property test.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;

use chrono::{DateTime, FixedOffset, NaiveDate, Utc};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline::testing::TestDisk;
use strandline::{AsValue, Db, Error, Keyspace, Result};
use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Random;

use crate::model::seeds;

/// The content of a value, by the names that its fields have in Rust.
type Meaning = BTreeMap<&'static str, String>;

trait Sample: Serialize + DeserializeOwned + 'static {
    fn draw(number: usize) -> Self;
    fn meaning(&self) -> Meaning;
}

/// Writes equal numbers and collections alike, whatever their types.
fn show(field: &impl Debug) -> String {
    let text = format!("{field:?}").replace("Some(", "").replace(".0", "").replace("+00:00", "Z");
    text.replace(['(', ')', '[', ']', '{', '}', '"', '\''], "")
}

/// Declares structs. Each field lists the values that it can have.
macro_rules! structs {
    ($($(#[$outer:meta])* $name:ident { $($(#[$inner:meta])* $field:ident: $type:ty = $values:expr),* })*) => {$(
        #[derive(Serialize, Deserialize)]
        $(#[$outer])*
        struct $name { $($(#[$inner])* $field: $type),* }

        impl Sample for $name {
            fn draw(number: usize) -> Self {
                Self { $($field: $values.into_iter().cycle().nth(number).unwrap()),* }
            }

            fn meaning(&self) -> Meaning {
                [$((stringify!($field), show(&self.$field))),*].into()
            }
        }
    )*};
}

macro_rules! enums {
    ($($name:ident $variants:tt)*) => {$(
        #[derive(Clone, Debug, Serialize, Deserialize)]
        enum $name $variants
    )*};
}

enums! {
    Two { Open, Paid }
    Three { Open, Paid, Refunded }
    Open { Open, #[serde(other)] Unknown }
    Opener { Open, Refunded, #[serde(other)] Unknown }
    Lower { #[serde(rename = "open")] Open, #[serde(rename = "paid")] Paid }
    Aliased { Open, #[serde(rename = "Settled", alias = "Paid")] Paid }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "String")]
enum Fallback {
    Open,
    Unknown,
}

impl From<String> for Fallback {
    fn from(text: String) -> Self {
        if text == "Open" { Self::Open } else { Self::Unknown }
    }
}

fn ten() -> Option<u64> {
    Some(10)
}

const IDS: [u32; 3] = [0, 1, 70_000];
const TIMES: [Option<u64>; 2] = [Some(99), None];

fn time(text: &str) -> DateTime<FixedOffset> {
    text.parse().unwrap()
}

structs! {
    Base { id: u32 = IDS }
    Optional { id: u32 = IDS, banned_until: Option<u64> = TIMES }
    Reordered { banned_until: Option<u64> = TIMES, id: u32 = IDS }
    Required { id: u32 = IDS, banned_until: u64 = [0, 99] }
    Defaulted { id: u32 = IDS, #[serde(default)] banned_until: u64 = [0, 99] }
    Preset { id: u32 = IDS, #[serde(default = "ten")] banned_until: Option<u64> = TIMES }
    Sparse { id: u32 = IDS, #[serde(skip_serializing_if = "Option::is_none")] banned_until: Option<u64> = TIMES }
    Renamed { id: u32 = IDS, #[serde(rename = "until")] banned_until: Option<u64> = TIMES }
    SparseRenamed {
        id: u32 = IDS,
        #[serde(rename = "until", skip_serializing_if = "Option::is_none")] banned_until: Option<u64> = TIMES
    }
    Alias { id: u32 = IDS, #[serde(rename = "until", alias = "banned_until")] banned_until: Option<u64> = TIMES }
    #[serde(rename_all = "camelCase")] Camel { id: u32 = IDS, banned_until: Option<u64> = TIMES }
    #[serde(deny_unknown_fields)] Strict { id: u32 = IDS }

    Byte { id: u8 = [0, 1, 200] }
    Long { id: u64 = [1, u64::MAX] }
    Signed { id: i64 = [-5, 1, (1 << 53) + 1] }
    Huge { id: u128 = [1, 1 << 100] }
    Nullable { id: Option<u32> = [None, Some(1)] }
    Single { id: f32 = [0.5, 3.0] }
    Double { id: f64 = [0.5, 1_234_567.89] }
    Flag { id: bool = [false, true] }
    Letter { id: char = ['a', 'é'] }
    Text { id: String = ["a", "Paid", "2027-01-10T12:00:00+02:00"].map(String::from) }
    List { id: Vec<u32> = [vec![], vec![1, 1, 300]] }
    Packed { id: Vec<u8> = [vec![], vec![1, 200]] }
    Set { id: BTreeSet<u32> = [BTreeSet::new(), [1, 300].into()] }
    Pair { id: (u32, u32) = [(1, 300)] }
    Date { id: NaiveDate = [NaiveDate::MAX, time("2027-01-10T12:00:00Z").date_naive()] }
    Zoned { id: DateTime<FixedOffset> = [time("2027-01-10T12:00:00+02:00")] }
    Universal { id: DateTime<Utc> = [time("2027-01-10T12:00:00Z").to_utc()] }

    OfTwo { id: Two = [Two::Open, Two::Paid] }
    OfThree { id: Three = [Three::Open, Three::Paid, Three::Refunded] }
    OfOpen { id: Open = [Open::Open] }
    OfOpener { id: Opener = [Opener::Open, Opener::Refunded] }
    OfLower { id: Lower = [Lower::Open, Lower::Paid] }
    OfAliased { id: Aliased = [Aliased::Open, Aliased::Paid] }
    OfFallback { id: Fallback = [Fallback::Open] }
}

/// Declares types that hold one sample, and mean what that does.
macro_rules! containers {
    ($($name:ident($inner:ident) [$($form:tt)*] $item:item)*) => {$(
        #[derive(Serialize, Deserialize)]
        $item

        impl<T: Sample> Sample for $name<T> {
            fn draw(number: usize) -> Self {
                let $inner = T::draw(number);
                $($form)*
            }

            fn meaning(&self) -> Meaning {
                let $($form)* = self;
                $inner.meaning()
            }
        }
    )*};
}

containers! {
    External(one) [Self::Row(one)] enum External<T> { Row(T) }
    Internal(one) [Self::Row(one)] #[serde(tag = "kind")] enum Internal<T> { Row(T) }
    Adjacent(one) [Self::Row(one)] #[serde(tag = "kind", content = "body")] enum Adjacent<T> { Row(T) }
    Untagged(one) [Self::Row(one)] #[serde(untagged)] enum Untagged<T> { Row(T) }
    Flat(one) [Self { one }] struct Flat<T> { #[serde(flatten)] one: T }
    Clear(one) [Self(one)] #[serde(transparent)] struct Clear<T>(T);
}

/// A keyspace, opened with a type that does not show.
trait Values {
    fn put(&self, key: u8, number: usize) -> Result<()>;
    fn get(&self, key: u8) -> Result<Meaning>;
    fn rewrite(&self, key: u8) -> Result<()>;
}

impl<V: Sample> Values for Keyspace<u8, V> {
    fn put(&self, key: u8, number: usize) -> Result<()> {
        self.put(key, V::draw(number))
    }

    fn get(&self, key: u8) -> Result<Meaning> {
        Ok(self.get(key)?.unwrap().meaning())
    }

    fn rewrite(&self, key: u8) -> Result<()> {
        self.put(key, self.get(key)?.unwrap())
    }
}

fn open<V: Serialize + DeserializeOwned + 'static>(db: &Db) -> Result<Keyspace<u8, V>> {
    db.with_type_name::<V>("Value")?.typed_keyspace("values")
}

#[derive(Clone, Copy)]
struct Type {
    name: &'static str,
    open: fn(&Db) -> Result<Box<dyn Values>>,
    draw: fn(usize) -> (Vec<u8>, Meaning),
}

macro_rules! types {
    ($($type:ty),*) => {
        [$(Type {
            name: stringify!($type),
            open: |db| Ok(Box::new(open::<$type>(db)?)),
            draw: |number| {
                let value = <$type>::draw(number);
                (AsValue::<$type>::to_value(&value).unwrap().into_owned(), value.meaning())
            },
        }),*]
    };
}

#[rustfmt::skip]
const TYPES: [Type; 51] = types![
    Base, Optional, Reordered, Required, Defaulted, Preset, Sparse, Renamed, SparseRenamed, Alias,
    Camel, Strict, Flat<Base>, Flat<Optional>, Untagged<Optional>, Clear<Optional>, Internal<Base>,
    Internal<Optional>, Internal<Camel>, Adjacent<Base>, Adjacent<Optional>, External<Base>,
    External<Optional>, External<Preset>,
    Byte, Long, Signed, Huge, Nullable, Single, Double, Flag, Letter, Text, List, Packed, Set, Pair,
    Date, Zoned, Universal, OfTwo, OfThree, OfOpen, OfOpener, OfLower, OfAliased, OfFallback,
    Untagged<Single>, Untagged<Double>, Untagged<OfOpen>
];

/// The first types differ in their fields, and the others in the type of one field.
const WITH_FIELDS: usize = 24;

/// Makes the keyspace as a version without schemas did.
fn unrecorded(db: &Db) -> Keyspace {
    strandline::bindings::keyspace_of_types(db, "values", ["u8", "Value"], false, true)
        .unwrap()
        .unwrap()
}

fn clear(db: &Db) {
    if let Some(values) = db.raw_keyspace("values").unwrap() {
        db.drop_keyspace(&values).unwrap();
    }
}

fn fresh() -> Db {
    TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap()
}

/// Asserts that `read` has no other content than `written`, if it is no error.
fn assert_faithful(written: &Meaning, read: Result<Meaning>, case: &str) {
    match read {
        Ok(read) => {
            for (name, content) in read.iter().filter(|(_, content)| *content != "Unknown") {
                assert!(
                    written.get(name).is_none_or(|own| own == content),
                    "{case}: {written:?} became {read:?}"
                );
            }
        }
        Err(error) => assert!(is_told(&error), "{case}: {error}"),
    }
}

fn is_told(error: &Error) -> bool {
    matches!(error, Error::WrongType { .. } | Error::UnknownField { .. })
}

#[test]
fn another_type_reads_and_rewrites_the_same_value_or_fails() {
    for seed in seeds(4) {
        let mut random = Random::new(seed);
        let mut below = |count: usize| random.below(count as u64) as usize;
        let db = fresh();
        for _ in 0..100 {
            let family = [&TYPES[..WITH_FIELDS], &TYPES[WITH_FIELDS..], &TYPES][below(3)];
            let [writer, reader] = [(); 2].map(|()| family[below(family.len())]);
            check_pair(&db, writer, reader, below(6), below(3));
            clear(&db);
        }
    }
}

#[test]
#[ignore = "slow"]
fn no_pair_of_types_changes_a_value() {
    for family in [&TYPES[..WITH_FIELDS], &TYPES[WITH_FIELDS..]] {
        for &writer in family {
            let db = fresh();
            for (&reader, case) in family.iter().flat_map(|one| (0..6).map(move |case| (one, case)))
            {
                check_pair(&db, writer, reader, case / 3, case % 3);
                clear(&db);
            }
        }
    }
}

/// In `history` 0 the writer comes first, in 1 the reader, and in 2 the writer records no shape.
fn check_pair(db: &Db, writer: Type, reader: Type, number: usize, history: usize) {
    let case = format!("{} to {}, value {number}, history {history}", writer.name, reader.name);
    let (bytes, written) = (writer.draw)(number);

    // A field that was not stored, or only as a `None` that it cannot hold, gets its default.
    let is_unset = written.get("banned_until").is_some_and(|content| content == "None");
    let is_absent = writer.name.contains("Sparse") && reader.name.contains("Preset");
    if is_unset && (is_absent || reader.name == "Defaulted") {
        return;
    }

    let earlier = (history == 1).then(|| (reader.open)(db).unwrap());
    if let Some(earlier) = &earlier {
        earlier.put(0, 0).unwrap();
    }

    if history == 2 {
        unrecorded(db).put([1], bytes).unwrap();
    } else {
        match (writer.open)(db) {
            Ok(values) => values.put(1, number).unwrap(),
            Err(error) => return assert!(is_told(&error), "{case}: {error}"),
        }
    }

    let values = match earlier.map_or_else(|| (reader.open)(db), Ok) {
        Ok(values) => values,
        Err(error) => return assert!(is_told(&error), "{case}: {error}"),
    };

    // A time in another zone is the same time, and a set has each element once. Without a shape,
    // a variant is its stored name, and a `u128` is 16 bytes. But none of these may be overwritten.
    let is_bare = history == 2 && ["Huge", "OfLower", "OfAliased"].contains(&writer.name);
    if !is_bare && !["Universal", "Set"].contains(&reader.name) {
        assert_faithful(&written, values.get(1), &case);
    }
    let _ = values.rewrite(1);

    // Without a recorded shape, nothing shows that a missing field is not `None`.
    if history != 2 || !writer.name.contains("Preset") {
        let again = (writer.open)(db).and_then(|values| values.get(1));
        assert!(
            again.as_ref().map_or_else(is_told, |again| *again == written),
            "{case}: {again:?}"
        );
    }
}

#[test]
fn a_harmless_change_keeps_every_value() {
    #[rustfmt::skip]
    let changes = [
        types![Base, Optional], types![Base, Defaulted], types![Base, Preset], types![Base, Sparse],
        types![Optional, Reordered], types![Optional, Sparse], types![Sparse, Optional],
        types![Optional, Alias], types![Required, Optional], types![Optional, Flat<Optional>],
        types![Optional, Clear<Optional>], types![Flat<Optional>, Optional],
        types![Internal<Base>, Internal<Optional>], types![Adjacent<Base>, Adjacent<Optional>],
        types![External<Base>, External<Optional>], types![Flat<Base>, Flat<Optional>],
        types![Byte, Base], types![Base, Long], types![Base, Signed], types![Long, Huge],
        types![Base, Nullable], types![Base, Double], types![Single, Double], types![Letter, Text],
        types![Packed, List], types![Set, List], types![Date, Text], types![OfTwo, OfThree],
        types![OfOpen, OfOpener], types![OfTwo, OfAliased], types![Strict, Optional],
    ];

    let db = fresh();
    for ([old, new], is_recorded) in
        changes.into_iter().flat_map(|pair| [(pair, true), (pair, false)])
    {
        let case = format!("{} to {}", old.name, new.name);
        if is_recorded {
            (old.open)(&db).unwrap();
        }
        for number in 0..6 {
            unrecorded(&db).put([number], (old.draw)(number.into()).0).unwrap();
        }

        let values = (new.open)(&db).expect(&case);
        for number in 0..6 {
            values.rewrite(number).expect(&case);
            let read = values.get(number).expect(&case);
            assert_faithful(&(old.draw)(number.into()).1, Ok(read), &case);
        }
        if is_recorded {
            (old.open)(&db).expect(&case);
        }
        clear(&db);
    }
}

#[test]
fn a_change_that_would_misread_values_is_refused_at_the_opening() {
    let changes = [
        (types![Optional, Camel], "has lost `banned_until` and gained `bannedUntil`"),
        (types![Base, Required], "has the new field `banned_until`"),
        (types![Double, Single], "`value.id` was `f64`, and is now `f32`"),
        (types![Signed, Huge], "was `i64`, and is now `u128`"),
        (types![Base, OfTwo], "was `u32`, and is now `enum`"),
        (types![List, Set], "was `Vec<u32>`, and is now `Set<u32>`"),
        (types![OfTwo, OfLower], "has lost `Open` and gained `open`"),
        (types![External<Base>, External<Required>], "`value.Row` has the new field"),
    ];

    let db = fresh();
    for ([old, new], difference) in changes {
        let values = (old.open)(&db).unwrap();
        values.put(0, 0).unwrap();
        let error = (new.open)(&db).err().expect(difference).to_string();
        assert!(error.contains(difference), "{error}");

        // Without a value, nothing can be misread. The earlier handle must not add one.
        unrecorded(&db).delete([0]).unwrap();
        (new.open)(&db).unwrap().put(0, 0).unwrap();
        values.put(0, 0).unwrap_err();
        clear(&db);
    }
}

#[test]
fn a_set_is_told_from_a_sequence_within_an_option() {
    let db = fresh();
    open::<Option<Vec<u32>>>(&db).unwrap().put(0, Some(vec![1_u32, 1])).unwrap();
    let error = open::<Option<BTreeSet<u32>>>(&db).unwrap_err().to_string();
    assert!(error.contains("is now `Option<Set<u32>>`"), "{error}");
}

/// `store-admin load` passes the definition from a dump.
#[test]
fn a_definition_with_another_name_for_a_field_is_refused() {
    let db = fresh();
    open::<Optional>(&db).unwrap();
    let dumped = db.definition(&unrecorded(&db)).unwrap();

    for version in types![Base, Alias, Flat<Optional>] {
        clear(&db);
        (version.open)(&db).unwrap();
        db.define_keyspace("values", &dumped).expect(version.name);
    }

    clear(&db);
    open::<Camel>(&db).unwrap();
    let error = db.define_keyspace("values", &dumped).unwrap_err().to_string();
    assert!(error.contains("has `bannedUntil`, but the new values have `banned_until`"), "{error}");
}

#[test]
fn an_old_program_works_beside_a_version_that_removes_one_field_and_adds_another() {
    #[derive(Serialize, Deserialize)]
    struct Next {
        id: u32,
        #[serde(rename = "banned_until", default, skip_serializing)]
        _banned_until: Option<u64>,
        #[serde(default)]
        visits: Option<u64>,
        #[serde(default = "uuid::Uuid::max")]
        token: uuid::Uuid,
    }

    let db = fresh();
    let old = open::<Optional>(&db).unwrap();
    old.put(1, Optional::draw(0)).unwrap();
    let new = open::<Next>(&db).unwrap();
    new.put(1, Next { visits: Some(1), ..new.get(1).unwrap().unwrap() }).unwrap();
    assert_eq!(old.get(1).unwrap().unwrap().banned_until, None);
}

#[test]
fn the_order_of_a_hash_table_is_no_difference() {
    #[derive(Serialize, Deserialize, PartialEq, Eq, Hash)]
    struct Old {
        id: u32,
    }

    #[derive(Serialize, Deserialize, PartialEq, Eq, Hash)]
    struct New {
        note: Option<u8>,
        id: u32,
    }

    let db = fresh();
    let new = open::<(HashSet<New>, serde_json::Value)>(&db).unwrap();
    let json = serde_json::json!({"a": [1, -2.5, null, "b"]});
    new.put(1, ((0..300).map(|id| New { note: None, id }).collect(), json)).unwrap();
    let old = open::<(HashSet<Old>, serde_json::Value)>(&db).unwrap();
    old.put(1, old.get(1).unwrap().unwrap()).unwrap();
    assert_eq!(new.get(1).unwrap().unwrap().0.len(), 300);
}

#[test]
fn a_value_that_its_own_code_rejects_is_refused_also_after_a_good_one() {
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "u32")]
    struct Even(u32);

    impl TryFrom<u32> for Even {
        type Error = &'static str;

        fn try_from(number: u32) -> Result<Self, Self::Error> {
            number.is_multiple_of(2).then_some(Self(number)).ok_or("it is odd")
        }
    }

    fn even<'de, D: serde::Deserializer<'de>>(source: D) -> Result<u32, D::Error> {
        Ok(Even::deserialize(source)?.0)
    }

    #[derive(Serialize, Deserialize)]
    struct Checked {
        #[serde(deserialize_with = "even")]
        id: u32,
    }

    #[derive(Serialize, Deserialize)]
    struct Newtype(Box<Even>);

    fn check<V: AsValue<V>>(value: impl Fn(u32) -> V) {
        for _ in 0..40 {
            value(2).to_value().unwrap();
        }
        assert!(matches!(value(3).to_value(), Err(Error::InvalidArgument(_))));
    }

    check(Even);
    check(|id| Checked { id });
    check(|id| Newtype(Even(id).into()));
    check(|id| vec![(1, Some(Even(id)))]);
    check(|id| Some(Box::new(Even(id))));
    check(|id| BTreeMap::from([(1, External::Row(Even(id)))]));
    check(|id| Internal::Row(Checked { id }));
    check(|id| Adjacent::Row(Even(id)));
}
