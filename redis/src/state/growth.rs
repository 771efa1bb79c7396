//! Decides which log entries are refused while the disk is full.
//!
//! These are the commands that Redis refuses when it is out of memory, transactions and scripts
//! that contain one, and the rows of slots that move to this group.

use strandline_engine::Entry;

use super::entry;
use crate::commands::{Command, numbered, table};
use crate::resp::Args;
use crate::session::transaction;
use crate::slots::{Step, step};

/// Returns whether the entry may add data.
pub(super) fn may_grow(entry: &Entry<'_>) -> bool {
    let mut spans = Vec::new();
    let Ok(opcode) = entry::decode(entry.command, &mut spans) else { return true };
    let args = entry::args(entry.command, &spans);

    match opcode {
        transaction::OPCODE => transaction::has_command(args, |args| {
            table::find(args.at(0)).is_none_or(|command| command_may_grow(command, args))
        }),
        // All other steps must go through, or a move could leave its slots closed.
        step::OPCODE => {
            matches!(args.get(1).map(postcard::from_bytes), Some(Ok(Step::Import { .. })))
        }
        // The other internal entries delete rows or change a few settings.
        _ => table::with_opcode(opcode).is_some_and(|command| command_may_grow(command, args)),
    }
}

fn command_may_grow(command: &Command, args: Args<'_>) -> bool {
    match command.name {
        "strandline" => numbered::inner_command(command, args)
            .is_some_and(|(command, args)| command_may_grow(command, args)),
        "xgroup" => args.is(1, "create") || args.is(1, "createconsumer"),
        "getex" => false,
        _ => command.flags.contains(&"denyoom"),
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::{EntryHeader, EntryKind, Index};

    use super::*;
    use crate::commands::Handler;
    use crate::session::Transaction;
    use crate::tests::fixture::with_args;

    fn grows(payload: &[u8]) -> bool {
        may_grow(&Entry::decode(Index(0), payload).unwrap())
    }

    #[test]
    fn only_commands_that_add_data_count_as_growth() {
        let header = EntryHeader::of_kind(EntryKind::COMMAND);
        for (line, expected) in [
            ("set a 1", true),
            ("lmove a b left right", true),
            ("xgroup create a g 0", true),
            ("strandline session do 1 1 incr a", true),
            ("del a", false),
            ("flushall", false),
            ("expire a 1", false),
            ("lpop a", false),
            ("zpopmin a", false),
            ("xtrim a maxlen 0", false),
            ("xack a g 1-1", false),
            ("xgroup destroy a g", false),
            ("strandline session do 1 1 del a", false),
        ] {
            let (mut alone, mut enclosed) = (Vec::new(), Vec::new());
            let mut transaction = Transaction::default();
            with_args("get a", |args| transaction.push(0, args));
            with_args(line, |args| {
                let Handler::Write { opcode, .. } = table::find(args.at(0)).unwrap().handler else {
                    panic!("{line} is not a write");
                };
                entry::encode(&mut alone, &header, opcode, args.from(1));
                transaction.push(0, args);
            });
            transaction.encode(&mut enclosed, &header);

            assert_eq!((grows(&alone), grows(&enclosed)), (expected, expected), "{line}");
        }
        assert!(!grows(&Step::Clear.encode(0)));
    }
}
