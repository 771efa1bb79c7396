//! An ordered index of the keys in the [history](super::history), with the last write to each.
//!
//! A transaction that is validated against it looks only at the keys within its own reads, however
//! many writes have followed its snapshot. A key counts as a range with one key. The ranges are
//! kept disjoint, because a later write replaces the parts of earlier ones that it covers:
//!
//! ```text
//! write 5 deletes [a, m)      a-----5-----m
//! write 9 deletes [f, k)      a-5-f-9-k-5-m
//! ```

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use strandline_engine::KeyspaceId;

use crate::keys::range::Bounds;

#[derive(Default)]
pub(super) struct LastWrites {
    /// The ranges of each keyspace, by their starts.
    keyspaces: BTreeMap<KeyspaceId, BTreeMap<Vec<u8>, Written>>,
}

struct Written {
    end: Option<Vec<u8>>,
    sequence: u64,
}

impl Written {
    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }
}

impl LastWrites {
    /// Records a write, which must be later than all others, to a range that is not empty.
    pub(super) fn insert(&mut self, keyspace: KeyspaceId, bounds: Bounds, sequence: u64) {
        let ranges = self.keyspaces.entry(keyspace).or_default();
        let Bounds { start, end } = bounds;

        // The ranges that begin within the new one are removed, and one that begins before it is
        // cut short. Only the last of all those can reach beyond its end.
        let within = (Included(start.clone()), end.clone().map_or(Unbounded, Excluded));
        let mut last = ranges.extract_if(within, |_, _| true).last().map(|(_, written)| written);
        let mut earlier = ranges.range_mut::<[u8], _>((Unbounded, Excluded(&start[..])));
        if let Some((_, before)) =
            earlier.next_back().filter(|(_, before)| before.ends_after(&start))
        {
            let end = before.end.replace(start.clone());
            last = last.or(Some(Written { end, sequence: before.sequence }));
        }

        if let Some((end, rest)) = end.as_ref().zip(last)
            && rest.ends_after(end)
        {
            ranges.insert(end.clone(), rest);
        }
        ranges.insert(start, Written { end, sequence });
    }

    /// Returns the last write to a key in a range that is not empty.
    pub(super) fn last_in(&self, keyspace: KeyspaceId, bounds: &Bounds) -> Option<u64> {
        let end = bounds.end.as_deref().map_or(Unbounded, Excluded);
        let before_end = self.keyspaces.get(&keyspace)?.range::<[u8], _>((Unbounded, end));
        let written = before_end.rev().map(|(_, written)| written);
        let touched = written.take_while(|written| written.ends_after(&bounds.start));
        touched.map(|written| written.sequence).max()
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;

    #[test]
    fn the_last_write_in_a_range_is_that_of_a_list_of_all_writes() {
        const KEYS: u64 = 40;
        for seed in 0..20 {
            let mut random = Random::new(seed);
            let mut draw = || {
                let start = random.below(KEYS);
                let end = start + 1 + (random.below(KEYS) >> random.below(6));
                let end_key = (end < KEYS).then(|| vec![end as u8]);
                (start..end.min(KEYS), Bounds { start: vec![start as u8], end: end_key })
            };

            let mut index = LastWrites::default();
            let mut model = [None; KEYS as usize];
            for sequence in 1..200 {
                let (keys, bounds) = draw();
                index.insert(KeyspaceId(1), bounds, sequence);
                model[keys.start as usize..keys.end as usize].fill(Some(sequence));

                let (keys, bounds) = draw();
                let expected = keys.filter_map(|key| model[key as usize]).max();
                assert_eq!(index.last_in(KeyspaceId(1), &bounds), expected, "seed {seed}");
                assert_eq!(index.last_in(KeyspaceId(2), &bounds), None);
            }
        }
    }
}
