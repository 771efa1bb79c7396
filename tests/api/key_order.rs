//! Ranges of keys that are stored as text, which sorts by its letters.

use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, SystemTime};

use futures_lite::future::block_on;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline::{AsKey, Db, Error};

/// A number that is stored in decimal, in which 10 precedes 9.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct Decimal(u32);

impl From<Decimal> for String {
    fn from(number: Decimal) -> String {
        number.0.to_string()
    }
}

impl TryFrom<String> for Decimal {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

fn is_refused<T>(outcome: Result<T, Error>) -> bool {
    matches!(outcome, Err(Error::InvalidArgument(reason)) if reason.contains("filter `iter()`"))
}

#[test]
fn only_the_calls_that_depend_on_the_order_of_formatted_text_are_refused() {
    let db = Db::temporary().unwrap();
    let prices = db.typed_keyspace::<Decimal, u32>("prices").unwrap();
    for number in [1, 9, 10, 100] {
        prices.put(Decimal(number), number).unwrap();
    }

    let range = || Decimal(1)..Decimal(20);
    assert!(is_refused(prices.range(range()).try_count()));
    assert!(is_refused(prices.range(&Decimal(9)..).try_count()));
    assert!(is_refused(db.transaction().range(&prices, ..=Decimal(9)).try_count()));
    assert!(is_refused(block_on(async {
        prices.range_async(range()).await.next().await.unwrap()
    })));
    assert!(is_refused(prices.cursor(range()).next()));
    assert!(is_refused(prices.cursor(..).seek(Decimal(2))));
    assert!(is_refused(prices.cursor(..).seek_for_prev(Decimal(2))));
    assert!(is_refused(prices.delete_range(range())));
    assert!(is_refused(db.ingest().delete_range(&prices, range())));

    assert_eq!(prices.get(Decimal(9)).unwrap(), Some(9));
    assert_eq!(prices.iter().try_count().unwrap(), 4);
    assert_eq!(prices.range(Decimal(9)..=Decimal(9)).try_count().unwrap(), 1);

    let after = AsKey::<Decimal>::to_key(&Decimal(10)).unwrap();
    let raw = db.raw_keyspace("prices").unwrap().unwrap();
    assert_eq!(raw.range((Bound::Excluded(after), Bound::Unbounded)).try_count().unwrap(), 2);
}

/// Counts the keys of the range from `start` to `end`, in a keyspace that has both.
fn count<K>(start: K, end: K) -> Result<usize, Error>
where
    K: Serialize + DeserializeOwned + PartialEq + 'static,
{
    let keyspace = Db::temporary()?.typed_keyspace::<K, u8>("keys")?;
    keyspace.put(&start, 0)?;
    keyspace.put(&end, 0)?;
    keyspace.range(start..end).try_count()
}

#[test]
fn formatted_text_is_found_within_a_key() {
    #[derive(PartialEq, Serialize, Deserialize)]
    struct Price(Box<Decimal>);

    #[derive(PartialEq, Deserialize)]
    #[serde(from = "String")]
    enum Level {
        Low,
        High,
    }

    impl From<String> for Level {
        fn from(text: String) -> Self {
            if text == "low" { Self::Low } else { Self::High }
        }
    }

    impl Serialize for Level {
        fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
            out.serialize_str(if *self == Self::Low { "low" } else { "high" })
        }
    }

    let [low, high] = [9, 10].map(Decimal);
    assert!(is_refused(count(Price(low.into()), Price(high.into()))));
    assert!(is_refused(count((1, Some(low)), (1, Some(high)))));
    assert!(is_refused(count((1, low), (2, low))));
    assert!(is_refused(count(vec![low], vec![high])));
    assert!(is_refused(count(Level::Low, Level::High)));

    // Both bounds have the same text.
    assert_eq!(count((low, 1), (low, 2)).unwrap(), 1);
}

#[test]
fn strings_and_their_wrappers_have_ranges() {
    #[derive(PartialEq, Serialize, Deserialize)]
    struct Newtype(String);

    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(transparent)]
    struct Transparent(String);

    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    #[serde(into = "String", from = "String")]
    struct Converted(String);

    impl From<Converted> for String {
        fn from(text: Converted) -> String {
            text.0
        }
    }

    impl From<String> for Converted {
        fn from(text: String) -> Self {
            Self(text)
        }
    }

    fn check<K: Serialize + DeserializeOwned + PartialEq + 'static>(key: impl Fn(String) -> K) {
        assert_eq!(count(key(String::new()), key("a long name".into())).unwrap(), 1);
    }

    check(Newtype);
    check(Transparent);
    check(Converted);
    check(String::into_boxed_str);
    check(|text| (1, Box::new(Transparent(text))));
    check(|text| vec![Some(text)]);

    let address = |text: &str| text.parse::<IpAddr>().unwrap();
    assert_eq!(count(address("192.0.2.9"), address("192.0.2.10")).unwrap(), 1);
    let epoch = SystemTime::UNIX_EPOCH;
    assert_eq!(count(epoch, epoch + Duration::from_millis(250)).unwrap(), 1);
}

#[test]
fn a_wrapper_does_not_hide_a_type_without_order() {
    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(transparent)]
    struct Clear<T>(T);

    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(transparent)]
    struct Newest(std::cmp::Reverse<u64>);

    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(rename = "Other")]
    struct Renamed(u64);

    /// It is as large as a string.
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    #[serde(into = "String", try_from = "String")]
    struct Numbers(Vec<u32>);

    impl From<Numbers> for String {
        fn from(numbers: Numbers) -> String {
            numbers.0[0].to_string()
        }
    }

    impl TryFrom<String> for Numbers {
        type Error = std::num::ParseIntError;

        fn try_from(text: String) -> Result<Self, Self::Error> {
            Ok(Self(vec![text.parse()?]))
        }
    }

    let paths = || ["src/z.rs", "src.bak"].map(std::path::PathBuf::from);
    let [low, high] = paths();
    assert!(is_refused(count(low, high)));
    let [low, high] = paths().map(Clear);
    assert!(is_refused(count(low, high)));
    let [low, high] = [2, 1].map(|time| Newest(std::cmp::Reverse(time)));
    assert!(is_refused(count(low, high)));
    assert!(is_refused(count(Numbers(vec![9]), Numbers(vec![10]))));

    assert_eq!(count(Renamed(9), Renamed(10)).unwrap(), 1);
    assert_eq!(count(uuid::Uuid::nil(), uuid::Uuid::max()).unwrap(), 1);
}

#[test]
fn a_transparent_wrapper_has_the_ranges_whose_bounds_show_its_direction() {
    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(transparent)]
    struct Id(u64);

    assert_eq!(count(Id(9), Id(256)).unwrap(), 1);
    assert_eq!(count((1, Id(9)), (1, Id(10))).unwrap(), 1);
    assert_eq!(count((Id(9), 2), (Id(10), 1)).unwrap(), 1);
    assert!(is_refused(count(Id(10), Id(9))));
    assert!(is_refused(count((1, Id(9)), (2, Id(10)))));
    assert!(is_refused(count((Id(9), Decimal(1)), (Id(10), Decimal(2)))));

    let db = Db::temporary().unwrap();
    let ids = db.typed_keyspace::<Id, ()>("ids").unwrap();
    let error = ids.range(Id(9)..).try_count().unwrap_err().to_string();
    assert!(error.contains("give the range both bounds"), "{error}");
}

#[test]
fn a_range_of_dates_is_right_unless_a_stored_year_has_a_sign() {
    use chrono::{NaiveDate, NaiveDateTime};

    let db = Db::temporary().unwrap();
    let visits = db.typed_keyspace::<(u8, NaiveDateTime), ()>("visits").unwrap();
    let times = ["0999-12-31T23:59:59", "2027-01-10T12:00:00", "2027-01-10T12:00:00.5"];
    let times = times.map(|text| text.parse::<NaiveDateTime>().unwrap());
    for time in times {
        visits.put((1, time), ()).unwrap();
    }

    let between = |low, high| visits.range((1, low)..=(1, high)).try_count();
    assert_eq!(between(times[1], times[2]).unwrap(), 2);
    assert_eq!(between(NaiveDateTime::MIN, times[1]).unwrap(), 2);
    assert_eq!(between(times[1], NaiveDateTime::MAX).unwrap(), 2);
    let last = visits.cursor(..).seek_for_prev((1, NaiveDateTime::MAX)).unwrap();
    assert_eq!(last, Some(((1, times[2]), ())));

    visits.put((2, NaiveDateTime::MAX), ()).unwrap();
    assert_eq!(between(times[0], NaiveDateTime::MAX).unwrap(), 3);
    assert!(is_refused(visits.range((2, times[0])..).try_count()));
    assert!(is_refused(visits.cursor(..).seek((2, times[0]))));

    assert_eq!(count(times[0].date(), times[1].date()).unwrap(), 1);
    assert!(is_refused(count(NaiveDate::MIN, times[1].date())));
    assert!(is_refused(count(times[1].and_utc(), times[2].and_utc())));
}

#[test]
fn a_range_of_dates_is_judged_by_the_state_that_it_reads() {
    use chrono::NaiveDate;

    let db = Db::temporary().unwrap();
    let days = db.typed_keyspace::<NaiveDate, ()>("days").unwrap();
    let day: NaiveDate = "2027-01-10".parse().unwrap();
    days.put(day, ()).unwrap();
    let before = db.snapshot();

    let mut tx = db.transaction();
    tx.put(&days, NaiveDate::MAX, ()).unwrap();
    assert!(is_refused(tx.range(&days, day..).try_count()));
    assert!(is_refused(tx.delete_range(&days, day..)));
    tx.commit().unwrap();
    assert_eq!(before.range(&days, day..).try_count().unwrap(), 1);

    let during = db.snapshot();
    days.delete(NaiveDate::MAX).unwrap();
    assert!(is_refused(during.range(&days, day..).try_count()));
    assert_eq!(days.range(day..).try_count().unwrap(), 1);
}
