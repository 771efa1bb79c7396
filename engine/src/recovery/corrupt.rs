//! Running with a corrupt state until a checkpoint replaces it.
//!
//! A replica can replace a corrupt state with a checkpoint from a peer. It opens its tree with
//! `open_allowing_corruption`, so that it can run until then. Meanwhile it must not return wrong
//! data:
//!
//! - Reading a corrupt *block* always returns an error. The tree otherwise keeps working and
//!   records it in [`Tree::corruption`]. The same holds for metadata that is read after opening.
//! - Data that fails to read [twice](strandline_disk::twice) counts as corrupt. A failed write
//!   does not, because it says nothing about stored data.
//! - If opening finds the manifest or a table corrupt or missing, the tree opens *without tables*,
//!   and every read fails. Nothing on disk changes until the checkpoint is installed. That edit
//!   starts a new manifest, so a crash leaves either the corrupt state or the new one.
//!
//! A tree without tables takes its flushed index from the manifest if that is readable. Otherwise
//! it uses the index before the log's first entry, because only flushed entries are trimmed.
//!
//! If the log still starts at index 1, nothing is lost. The tree then opens empty, all entries are
//! replayed, and the first flush replaces the old files.
//!
//! Up to [`ASIDE_MAX`] corrupt files are kept as `*.aside-1` for investigation. Unreadable files
//! are not kept. Without hard links they are copied, unless they are very large or space is scarce.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_wal::{Error as Corruption, Lsn};

use crate::compaction::output::Storage;
use crate::manifest::contents::Contents;
use crate::manifest::replay::corruption;
use crate::manifest::version::Version;
use crate::manifest::{CURRENT, Manifest, replay_current, table_of_name};
use crate::recovery::copy::{Copied, FileCopy};
use crate::table::file_name;
use crate::tree::lsm::{LIST_LOCK, remove_orphans};
use crate::types::error::as_corruption;
use crate::{Index, Options, Result, Tree};

/// The maximum number of corrupt files that are kept.
const ASIDE_MAX: usize = 4;
/// The steps of 8 MiB after which the copy of a corrupt file is given up, because the repair waits
/// for it. With the default options, files are smaller.
const ASIDE_STEPS_MAX: usize = 12;
/// The suffix of a corrupt file that is kept.
const ASIDE_SUFFIX: &str = ".aside-1";

impl Tree {
    /// Like [`open`](Tree::open), but opens without tables if the state is corrupt or ends before
    /// the log begins.
    ///
    /// # Errors
    ///
    /// The same as [`open`](Tree::open), except for corruption.
    pub(crate) fn open_allowing_corruption(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        log_first: Lsn,
    ) -> Result<Tree> {
        // A manifest that ends before the log begins is outdated, and the tables that it does not
        // name may hold the only copy of the entries in between.
        let needed = |flushed: Index, unnamed: &[_]| {
            Ok(if flushed.0 + 1 < log_first.0 { unnamed.to_vec() } else { Vec::new() })
        };
        let corruption = match Tree::open_keeping(Arc::clone(&disk), dir, options.clone(), needed) {
            Ok(tree) if tree.flushed().0 + 1 >= log_first.0 => return Ok(tree),
            Ok(tree) => {
                let expected = format!("a state up to entry {} or later", log_first.0 - 1);
                let found = format!("one up to entry {}", tree.flushed());
                corruption(&dir.join(CURRENT), 0, expected, found)
            }
            Err(error) => as_corruption(error)?,
        };

        let names = disk.list(dir)?;
        // The manifest may be readable although a table is corrupt. Its intact tables then need not
        // be fetched from a peer.
        let known = replay_current(&*disk, dir).ok().map(|(replayed, _)| replayed.contents);
        let reusable_files = known.iter().flat_map(Contents::tables);
        let reusable_files =
            reusable_files.map(|(_, meta)| (meta.content_name(), dir.join(file_name(meta.id))));
        let reusable_files = reusable_files.collect();

        let reaches_log = |contents: &Contents| contents.flushed.0 + 1 >= log_first.0;
        // If the log starts at index 1, the manifest is ignored, and the state is rebuilt from the
        // log.
        let known = known.filter(reaches_log).filter(|_| log_first.0 > 1);
        let contents = match known {
            Some(contents) => contents.without_tables(),
            None => Contents { flushed: Index(log_first.0.max(1) - 1), ..Contents::new() },
        };

        let manifest = Manifest::detached(&disk, dir, &names, contents);
        let cache = options.block_cache();
        let open = |_: &_| unreachable!("there are no tables");
        let version = Arc::new(Version::open(manifest.contents(), open)?);
        let tree = Tree::of(disk, dir, options, (manifest, &names), cache, version);

        if log_first.0 <= 1 {
            tree.set_aside(&corruption);
            let _ = tree.rebuilt.set(corruption);
            // The old tables stay until the first flush has started a new manifest, because the old
            // manifest on disk still names them.
            let old = names.iter().filter_map(|name| table_of_name(name));
            tree.uncertain.lock().expect(LIST_LOCK).extend(old);
            return Ok(tree);
        }

        tree.replace_state(|state| state.missing = Some(Arc::new(corruption)));
        *tree.reusable_files.lock().expect(LIST_LOCK) = reusable_files;
        Ok(tree)
    }

    /// Returns the first known corruption of the current state.
    pub fn corruption(&self) -> Option<Corruption> {
        let state = self.state();
        if let Some(missing) = &state.missing {
            return Some(missing.duplicate());
        }
        let in_use = |id| state.version.tables().any(|table| table.meta().id == id);
        self.cache.corruption_log.find(in_use)
    }

    /// Returns whether the tree was opened without tables.
    pub(crate) fn is_without_tables(&self) -> bool {
        self.state().missing.is_some()
    }

    /// Keeps the corrupt file under another name. Failures are ignored so that they cannot block
    /// the repair.
    pub(crate) fn set_aside(&self, corruption: &Corruption) {
        let (Corruption::Corruption { path, .. } | Corruption::Foreign { path, .. }) = corruption
        else {
            return;
        };
        let Storage { disk, dir, .. } = &self.storage;
        let Ok(names) = disk.list(dir) else { return };
        let kept = names.iter().filter(|name| name.ends_with(ASIDE_SUFFIX)).count();
        let name = path.file_name().and_then(std::ffi::OsStr::to_str);
        let Some(name) = name.filter(|_| kept < ASIDE_MAX) else { return };

        // A copy must not take the space that the repair needs.
        let aside = dir.join(format!("{name}{ASIDE_SUFFIX}"));
        if disk.link(path, &aside).is_ok() || self.is_short_of_space() {
            return;
        }
        let Ok(mut copy) = FileCopy::begin(&**disk, path, &aside) else { return };
        for _ in 0..ASIDE_STEPS_MAX {
            match copy.step() {
                Ok(Copied::Part) => {}
                Ok(Copied::All) => return,
                Ok(Copied::Unreadable(_)) | Err(_) => break,
            }
        }
        let _ = disk.remove(&aside);
    }

    /// Forgets the corruption and removes the old files, after a checkpoint has replaced the state.
    pub(crate) fn clear_corruption(&self, was_without_tables: bool) {
        self.forget_corrupt_inputs();
        self.reusable_files.lock().expect(LIST_LOCK).clear();
        // If the old tables were open, they may still have readers, and are removed later like
        // other obsolete tables. Tables that were never opened can be removed now.
        if was_without_tables && let Ok(names) = self.storage.disk.list(&self.storage.dir) {
            remove_orphans(&*self.storage.disk, &self.storage.dir, &names, &self.manifest());
        }
    }
}
