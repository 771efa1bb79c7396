//! Tests of the rules for prefixes in a home. `scripts/spreading.txt` has the simpler ones.

use std::collections::BTreeSet;

use strandline_engine::{Range, Read};
use strandline_replication::cluster::{Rule, RuleStage, Rules, SlotSet};
use strandline_replication::group::Executor as _;

use super::fixture::{Fixture, check, flatten};
use crate::commands::functions;
use crate::encoding::head::Head;
use crate::encoding::{DATA, ELEMENTS, key};
use crate::error::DISK_FULL;
use crate::slots::{Answer, HeldRule, SlotChange};
use crate::state::budget::TOMBSTONES_MAX;

impl Fixture {
    fn change_slots(&mut self, change: &SlotChange) {
        let reply = self.submit(&[change.encode(self.now_ms)]);
        assert_eq!(Answer::decode(&reply), Some(Answer::Done), "{}", flatten(&reply));
        assert_eq!(self.events, [""; 0], "a change reports no events");
    }

    /// Shows the home a new map, in which the rule for `prefix` has been edited or added.
    fn edit_rule(&mut self, prefix: &str, edit: impl FnOnce(&mut Rule)) {
        let Rules { mut list, version } = self.shared.published.ledger().rules();
        let at = list.iter().position(|rule| rule.prefix == prefix.as_bytes());
        let at = at.unwrap_or_else(|| {
            let block = (1..).find(|block| list.iter().all(|rule| rule.block != *block));
            list.push(Rule::new(prefix.as_bytes(), b"", block.unwrap()));
            list.len() - 1
        });

        edit(&mut list[at]);
        self.change_slots(&SlotChange::Follow(Rules { list, version: version + 1 }));
    }

    pub(super) fn want(&mut self, prefix: &str, stage: RuleStage) {
        self.edit_rule(prefix, |rule| rule.stage = stage);
    }

    /// Runs one slice of a relocation. Returns false if there is none to run.
    pub(super) fn relocate(&mut self) -> bool {
        let has_work = self.held_rules().iter().any(HeldRule::is_relocating);
        if has_work {
            self.change_slots(&SlotChange::Relocate);
        }
        has_work
    }

    pub(super) fn held_rules(&self) -> Vec<HeldRule> {
        self.shared.published.ledger().held_rules().to_vec()
    }

    /// Counts the heads in the blocks, and checks that all collections are in the slots of theirs.
    pub(super) fn heads_in_blocks(&self) -> u64 {
        let databases = self.shared.published.counters().databases;
        let mut count = 0;
        for row in self.map.range(DATA, Range::all()) {
            let (data_key, value) = row.unwrap();
            let slot = key::slot_in(&data_key);
            let id = Head::decode(value).unwrap().elements_id();
            assert_eq!(id.map_or(slot, key::slot_of_id), slot, "{}", data_key.escape_ascii());

            let is_current = databases.with_epoch(key::epoch_of(&data_key)).is_some();
            count += u64::from(slot != 0 && is_current);
        }

        assert_eq!(self.shared.directory.block_keys(), count);
        assert_eq!(self.shared.slots.usages().iter().map(|(_, one)| one.keys).sum::<u64>(), count);
        count
    }
}

/// Returns a home with these numbers of keys with and without the prefix `s:`, which is relocating.
fn relocating(matching: usize, others: usize) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.run(&format!("mset <for i in 0..{matching}: s:${{i}} v>"));
    fixture.run(&format!("mset <for i in 0..{others}: other${{i}} v>"));
    fixture.want("s:", RuleStage::Relocating);
    fixture
}

#[test]
fn a_scan_misses_no_key_while_keys_are_relocated() {
    // The relocation overtakes the scan, keeps pace with it, or falls behind.
    for count in [20, 150, 500] {
        let mut fixture = relocating(600, 300);
        let pages = fixture.scan("scan", count, |fixture, page| {
            fixture.relocate();
            fixture.run(&format!("set s:new{page} v"));
        });

        let found: BTreeSet<_> = pages.concat().into_iter().collect();
        assert_eq!(found.iter().filter(|name| !name.contains("new")).count(), 900, "{count}");
    }
}

#[test]
fn a_relocation_continues_from_its_position_after_a_restart() {
    let mut fixture = relocating(600, 300);
    let mut moved = vec![0];
    while fixture.relocate() {
        let held = fixture.held_rules();
        fixture = fixture.duplicate();
        assert_eq!(fixture.held_rules(), held);

        check(&mut fixture, &[("exists <for i in 0..600: s:${i}>", ":600"), ("dbsize", ":900")]);
        moved.push(fixture.heads_in_blocks());
    }

    assert!(moved.len() > 5 && moved.is_sorted_by(|one, next| one < next), "{moved:?}");
    assert_eq!(moved.last(), Some(&600));
}

#[test]
fn a_slice_does_not_read_all_the_tombstones_of_an_earlier_relocation() {
    let mut fixture = relocating(8_000, 5);
    while fixture.relocate() {}

    fixture.want("other", RuleStage::Relocating);
    fixture.map.visited.set(0);
    while fixture.relocate() {
        assert!(fixture.map.visited.take() < 3 * TOMBSTONES_MAX);
    }
    assert_eq!(fixture.heads_in_blocks(), 8_005);
}

#[test]
fn a_stored_result_is_written_once_and_in_the_slot_of_its_key() {
    for command in ["sunionstore s:to s:0", "zunionstore s:to 1 s:0", "sort s:0 alpha store s:to"] {
        let mut fixture = relocating(1, 1);
        fixture.run("del s:0");
        fixture.run("sadd s:0 <for i in 0..500: member${i}>");
        fixture.reclaim_all();

        check(&mut fixture, &[(command, ":500")]);
        assert_eq!(fixture.reclaim_all(), 0, "{command} has left garbage");
    }
}

#[test]
fn a_full_disk_refuses_a_rename_that_must_copy_its_collection() {
    let mut fixture = relocating(1, 1);
    fixture.run("sadd big <for i in 0..500: member${i}>");
    fixture.executor.set_disk_full(true);

    check(&mut fixture, &[("rename big large", "+OK")]);
    assert!(fixture.run("rename large s:large").contains(DISK_FULL));
}

#[test]
fn a_random_key_is_in_a_block_as_often_as_any_key() {
    for (matching, others) in [(50, 450), (450, 50)] {
        let mut fixture = relocating(matching, others);
        while fixture.relocate() {}

        let keys: Vec<_> = (0..500).map(|_| fixture.run("randomkey")).collect();
        let found = keys.iter().filter(|reply| reply.contains("s:")).count();
        assert!(found.abs_diff(matching) < 35, "{found} instead of about {matching}");
        assert!(BTreeSet::from_iter(keys).len() > 150);
    }
}

#[test]
fn a_huge_collection_is_copied_only_with_consent() {
    let mut fixture = Fixture::default();
    fixture.call(&[vec!["rpush", "s:huge"], vec!["x"; 100_001]].concat());
    fixture.want("s:", RuleStage::Apart);
    while fixture.relocate() {}

    let held = fixture.held_rules().remove(0);
    let obstacle = held.obstacle.unwrap();
    assert_eq!((&obstacle.key[..], obstacle.len), (&b"s:huge"[..], 100_001));
    assert_eq!((held.rule.stage, fixture.heads_in_blocks()), (RuleStage::Relocating, 0));

    fixture.edit_rule("s:", |rule| rule.copies_large = true);
    while fixture.relocate() {}
    assert_eq!(fixture.heads_in_blocks(), 1);
    check(&mut fixture, &[("llen s:huge", ":100001"), ("lindex s:huge 99999", "$1 x")]);
}

/// Regression: after a restore, the home did not overtake a group whose libraries had been changed
/// while a clock was ahead.
#[test]
fn a_home_overtakes_the_version_that_a_group_reports_for_its_libraries() {
    const AHEAD: u64 = 0x0102_0304_0506_0707;
    let (mut lost, mut restored) = (relocating(1, 1), relocating(1, 1));
    // A group without slot 0 is no home.
    let mut group = Fixture::default();
    group.change_slots(&SlotChange::Restart(SlotSet::range(1..=1)));
    let mut offer = |home: &Fixture| {
        Answer::decode(&group.submit(&[functions::offer(&home.map, home.now_ms).unwrap()]))
    };

    lost.submit(&[functions::raise(AHEAD, lost.now_ms)]);
    let row = lost.map.get(ELEMENTS, &[key::FUNCTIONS_PREFIX, b"v"].concat()).unwrap();
    assert_eq!(row.as_deref(), Some(&[8, 7, 6, 5, 4, 3, 2, 1][..]));
    assert_eq!(offer(&lost), Some(Answer::Done));
    assert_eq!(offer(&restored), Some(Answer::NewerLibraries(AHEAD + 1)));

    restored.submit(&[functions::raise(AHEAD + 1, restored.now_ms)]);
    assert_eq!(offer(&restored), Some(Answer::Done));
}
