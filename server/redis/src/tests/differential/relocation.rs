//! Sends the same random commands to a plain home and to one that is relocating their keys.

use strandline_disk::random::Random;
use strandline_replication::cluster::RuleStage;

use super::{CURRENT_TEMPLATES, Frame, Generator, LARGE_TEMPLATES, Oracle, TEMPLATES};
use crate::encoding::ELEMENTS;
use crate::tests::fixture::Fixture;
use crate::tests::runner::expand;
use crate::tests::seeded_random;

/// These cover some keys of every type, so that commands combine keys from all places.
const PREFIXES: [&str; 10] = ["s", "h0", "h1", "l", "e0", "e1", "z", "r", "p0", "geo"];

/// Commands that take large values from one slot to another.
const MOVES: &str = "=rename/copy $a $a\n=move $a 1\n=copy $a $a db 0 replace\n=swapdb 0 1";

#[derive(Default)]
struct Twins {
    plain: Fixture,
    ruled: Fixture,
}

impl Twins {
    fn compare(&mut self, words: &[impl AsRef<str>]) -> Frame {
        let words: Vec<_> = words.iter().map(AsRef::as_ref).collect();

        // Only one of the two draws seeds for its background work.
        let seed = self.plain.random.next_u64();
        let [plain, ruled] = [&mut self.plain, &mut self.ruled].map(|fixture| {
            fixture.random = Random::new(seed);
            let reply = Frame::read(&mut &fixture.call(&words)[..]);
            let is_unordered = words[0] == "keys";
            let reply = if is_unordered { reply.normalize("keys", Oracle::Redis8) } else { reply };
            (reply, fixture.events.clone())
        });

        assert_eq!(plain, ruled, "{words:?}");
        plain.0
    }

    fn compare_line(&mut self, line: &str) -> Frame {
        self.compare(&expand(line).split(' ').collect::<Vec<_>>())
    }

    fn restart(&mut self) {
        *self = Twins { plain: self.plain.duplicate(), ruled: self.ruled.duplicate() };
    }

    /// Compares everything that is stored, flushes it, and checks that no rows remain.
    fn compare_and_flush(&mut self) {
        assert!(self.ruled.heads_in_blocks() > 0);
        while self.ruled.reclaim() {}
        for database in 0..2 {
            self.plain.database = database;
            self.ruled.database = database;
            for key in self.compare(&["keys", "*"]).strings() {
                self.compare(&["dump", &key]);
                self.compare(&["pexpiretime", &key]);
            }
        }

        self.compare(&["flushall"]);
        while self.ruled.reclaim() {}
        assert_eq!((self.ruled.stored(), self.ruled.rows(ELEMENTS)), ((0, 0), 0));
        assert_eq!(self.ruled.heads_in_blocks(), 0);
    }
}

#[test]
fn random_commands_get_the_same_replies_throughout_a_relocation() {
    let mut generator = Generator(seeded_random());
    let texts = [TEMPLATES, CURRENT_TEMPLATES, MOVES, MOVES];
    let templates: Vec<_> = texts.into_iter().flat_map(str::lines).collect();

    let mut twins = Twins::default();
    twins.compare_line("mset <for i in 0..300: s:${i} v>");
    for _ in 0..700 {
        twins.compare(&generator.command(&templates));
    }

    for prefix in PREFIXES {
        twins.ruled.want(prefix, RuleStage::Relocating);
    }
    for step in 1..2000 {
        twins.compare(&generator.command(&templates));
        if step % 100 == 0 {
            twins.ruled.relocate();
            twins.ruled.reclaim();
            twins.ruled.heads_in_blocks();
        }
        if step % 330 == 0 {
            twins.restart();
        }
    }

    assert!(!twins.ruled.relocate(), "the relocations have ended");
    twins.compare_and_flush();
}

#[test]
fn a_collection_is_relocated_with_the_rows_that_wait_for_deletion() {
    let mut generator = Generator(seeded_random());
    let templates: Vec<_> = LARGE_TEMPLATES.lines().collect();

    let mut twins = Twins::default();
    for line in [
        "zadd z <for i in 0..4000: ${i} ${i}>",
        "rpush l <for i in 0..4000: ${i}>",
        "zremrangebyrank z 100 3000",
        "ltrim l 3000 -1",
    ] {
        twins.compare_line(line);
    }

    for prefix in ["z", "l"] {
        twins.ruled.want(prefix, RuleStage::Relocating);
        while twins.ruled.relocate() {}
    }
    while twins.ruled.reclaim() {}
    while twins.plain.reclaim() {}
    assert_eq!(twins.ruled.rows(ELEMENTS), twins.plain.rows(ELEMENTS));

    for _ in 0..30 {
        twins.compare(&generator.command(&templates));
    }
    twins.compare_line("set z:last v");
    twins.compare_and_flush();
}
