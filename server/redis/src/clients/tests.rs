//! Tests of pub/sub and of the readers of streams.

use std::task::{Context, Waker};

use strandline_engine::Index;
use strandline_replication::group::Application;

use super::*;
use crate::commands::{BlockingRequest, table};
use crate::resp::{Protocol, Reply};
use crate::tests::fixture::{Fixture, check, flatten, request, with_args};
use crate::tests::runner::expand;

#[test]
fn an_exceeded_budget_rolls_back_writes_and_messages() {
    let mut fixture = Fixture::default();
    let mut subscriber = Subscriber::new(fixture.shared.broker.clone(), 1);
    subscriber.subscribe(Topic::Channel, b"c");
    let line = expand("multi 0 set k v, publish c m, set a <30000000*x>, set b <30000000*x>");
    let reply = flatten(&fixture.submit(&[request(&line)]));
    assert!(reply.starts_with("-ERR the command is over the limit"), "{reply}");
    check(&mut fixture, &[("dbsize", ":0"), ("get k", "$-1")]);
    assert_eq!(received(&mut subscriber), "");
}

fn received(subscriber: &mut Subscriber) -> String {
    let mut bytes = Vec::new();
    subscriber.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);
    let text = flatten(&bytes);
    let words: Vec<_> = text.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect();
    words.join(" ")
}

#[test]
fn messages_and_notifications_arrive_in_the_order_of_their_commands() {
    let mut fixture = Fixture::default();
    let broker = fixture.shared.broker.clone();
    broker.set_flags(NotifyFlags::parse("K$").unwrap());
    let mut subscriber = Subscriber::new(broker.clone(), 1);
    subscriber.subscribe(Topic::Channel, b"c");
    subscriber.subscribe(Topic::Channel, b"__keyspace@0__:k");
    let line = "multi 0 publish c 1, set k v, spublish c 2, publish c 3, del k, append k v";
    assert_eq!(flatten(&fixture.submit(&[request(line)])), "*6 :1 +OK :0 :1 :1 :1");
    let expected = "message c 1 message __keyspace@0__:k set message c 3 \
                    message __keyspace@0__:k append";
    assert_eq!(received(&mut subscriber), expected);
    drop(subscriber);
    assert_eq!(broker.name_count(Topic::Channel), 0);
}

#[test]
fn notification_flags_have_a_normal_form() {
    for (text, expected) in [("", ""), ("KA", "AK"), ("EKg", "gKE"), ("g$lshzxetdnE", "AnE")] {
        assert_eq!(NotifyFlags::parse(text).unwrap().to_string(), expected);
    }
    assert!(NotifyFlags::parse("Km").is_none());
}

#[test]
fn a_reader_is_woken_by_its_key_and_by_a_snapshot() {
    let mut fixture = Fixture::default();
    let ticket = fixture.shared.waiters.register_reader(1, 0, vec![b"k".into()]);
    let is_woken = || ticket.poll_woken(&Context::from_waker(Waker::noop())).is_ready();
    fixture.run("xadd other * f v");
    assert!(!is_woken());
    fixture.run("xadd k * f v");
    assert!(is_woken() && !is_woken());

    let state = fixture.machine.state();
    fixture.machine.restore(&state).unwrap();
    fixture.machine.published(Index(1));
    assert!(is_woken(), "a snapshot may contain new entries");
}

#[test]
fn blocking_requests_name_their_keys_and_timeout() {
    let cases = [
        ("blpop a b 1.5", Some((1..3, 1500))),
        ("blmove a b left left 0.0001", Some((1..2, 1))),
        ("bzmpop 0 2 a b min", Some((3..5, 0))),
        ("blpop a -1", None),
        ("lpop a", None),
    ];
    for (line, expected) in cases {
        let request =
            with_args(line, |args| BlockingRequest::parse(table::find(args.at(0)).unwrap(), args));
        assert_eq!(request.map(|request| (request.keys, request.timeout_ms)), expected, "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn a_name_that_is_too_expensive_for_the_patterns_is_refused_and_cuts_off_nobody() {
    let mut fixture = Fixture::default();
    fixture.shared.broker.set_flags(NotifyFlags::parse("K$").unwrap());
    let mut subscriber = Subscriber::new(fixture.shared.broker.clone(), 1);
    for number in 0..10 {
        subscriber.subscribe(Topic::Pattern, expand(&format!("*[<1000*b>]{number}")).as_bytes());
    }

    for line in ["publish <4000*a> m", "set <4000*a> v"] {
        assert!(fixture.run(line).contains("too much work; use a shorter one"), "{line}");
    }
    check(&mut fixture, &[("dbsize", ":0"), ("publish <200*a>b1 m", ":1")]);
    assert!(!subscriber.is_cut_off() && subscriber.queued_len() > 0);
}

#[test]
fn patterns_that_could_make_an_ordinary_name_too_expensive_are_refused() {
    let broker = std::sync::Arc::<Broker>::default();
    let mut subscriber = Subscriber::new(broker.clone(), 1);
    let mut patterns = (0..40).map(|number| expand(&format!("*<4000*?>{number}")).into_bytes());
    let refused = patterns.find(|pattern| {
        let checked = broker.check_patterns([&pattern[..]].into_iter());
        checked.map(|()| subscriber.subscribe(Topic::Pattern, pattern)).is_err()
    });

    drop(subscriber);
    assert_eq!(broker.check_patterns([&refused.unwrap()[..]].into_iter()), Ok(()));
}

#[test]
fn only_some_names_can_get_keyspace_events() {
    for name in ["*", "_?k*", "[_]*", "__key*__:*", "__keyevent@0__:expired"] {
        assert!(may_get_events(Topic::Pattern, name.as_bytes()), "{name}");
    }
    for name in ["news*", "__key", "__keys:*"] {
        assert!(!may_get_events(Topic::Pattern, name.as_bytes()), "{name}");
    }
    assert!(!may_get_events(Topic::Channel, b"*"));
}
