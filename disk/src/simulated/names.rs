//! The directory tree of a simulated disk, both as the process sees it and as it is on the disk.
//!
//! Two maps take a directory entry to a file or directory. Every change is applied to the *visible*
//! map immediately and appended to a list of unsynced changes. Syncing a directory applies its
//! changes to the *durable* map. A power cut applies a random subset of the unsynced changes and
//! discards the rest.
//!
//! Each change records the file that it affects, and has no effect if its source did not survive.
//! For example, a rename that survives without the creation of its source leaves the old target in
//! place.
//!
//! A directory has an ID that is independent of its name, so renaming it keeps its entries.
//! Directories are never removed, because [`Disk`](crate::Disk) has no such operation.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use crate::random::Random;

/// Identifies a file independently of its names, like an inode number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId(pub(super) u64);

/// Identifies a directory independently of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DirectoryId(u64);

/// The root directory. Relative paths also start here.
const ROOT: DirectoryId = DirectoryId(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Directory(DirectoryId),
    File(FileId),
}

/// A name in a directory.
type Entry = (DirectoryId, String);
type Tree = BTreeMap<Entry, Node>;

/// One atomic change to the directory tree.
#[derive(Clone, Debug)]
struct Change {
    node: Node,
    /// The entry that must refer to `node` for the change to have an effect. `None` for a new node.
    from: Option<Entry>,
    /// The entry that refers to `node` afterwards. `None` for a removal.
    to: Option<Entry>,
    /// Whether the entry `from` stays.
    is_link: bool,
}

impl Change {
    fn make(at: Entry, node: Node) -> Self {
        Change { node, from: None, to: Some(at), is_link: false }
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.from.iter().chain(&self.to)
    }

    /// Applies the change, unless its source is missing from `tree`.
    fn apply(&self, tree: &mut Tree) {
        if let Some(from) = &self.from {
            if tree.get(from) != Some(&self.node) {
                return;
            }
            if !self.is_link {
                tree.remove(from);
            }
        }
        if let Some(to) = &self.to {
            tree.insert(to.clone(), self.node);
        }
    }
}

/// The visible and the durable directory tree.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    /// The tree that operations see.
    visible: Tree,
    /// The tree that survives every power cut.
    durable: Tree,
    /// The changes that are in `visible` but not in `durable`, oldest first, each with the
    /// number of the operation that made it.
    unsynced: Vec<(u64, Change)>,
    /// The names that go when their file is closed, by the rules of Windows.
    doomed: Vec<(Entry, FileId)>,
    /// The number of the current operation.
    pub(super) operation: u64,
    /// The number of directories ever created.
    directory_count: u64,
}

impl Names {
    /// Looks up a file.
    pub(super) fn file(&self, path: &Path) -> io::Result<FileId> {
        file_in(&self.visible, path)
    }

    /// Looks up a file in the durable tree.
    pub(super) fn durable_file(&self, path: &Path) -> io::Result<FileId> {
        file_in(&self.durable, path)
    }

    /// Looks up a directory.
    pub(super) fn directory(&self, path: &Path) -> io::Result<DirectoryId> {
        walk(&self.visible, &components(path)?)
    }

    /// Returns whether a file or directory exists at `path`.
    pub(super) fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.file(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::IsADirectory => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the names in a directory, sorted.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let inside = children(&self.visible, self.directory(path)?);
        Ok(inside.map(|(name, _)| name.clone()).collect())
    }

    /// Adds a name for a new file.
    pub(super) fn create(&mut self, path: &Path, file: FileId) -> io::Result<()> {
        let at = entry(&self.visible, path)?;
        if self.visible.contains_key(&at) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.change(Change::make(at, Node::File(file)));
        Ok(())
    }

    /// Creates a directory and its missing parents. With `durably`, every component of the path
    /// becomes durable, including those that already existed.
    pub(super) fn create_directories(&mut self, path: &Path, durably: bool) -> io::Result<()> {
        let mut directory = ROOT;
        for name in components(path)? {
            let at = (directory, name.to_string());
            directory = match self.visible.get(&at) {
                Some(Node::Directory(found)) => *found,
                Some(Node::File(_)) => return Err(ErrorKind::NotADirectory.into()),
                None => {
                    self.directory_count += 1;
                    let made = DirectoryId(self.directory_count);
                    self.change(Change::make(at.clone(), Node::Directory(made)));
                    made
                }
            };
            if durably {
                self.make_durable(|entry| *entry == at);
            }
        }
        Ok(())
    }

    /// Renames `from` to `to`, replacing any file there.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let source = entry(&self.visible, from)?;
        let target = entry(&self.visible, to)?;
        let node = *self.visible.get(&source).ok_or(ErrorKind::NotFound)?;
        match (node, self.visible.get(&target)) {
            // POSIX specifies that renaming one hard link of a file onto another does nothing.
            (_, Some(old)) if *old == node => return Ok(()),
            (Node::File(_), Some(Node::Directory(_))) => {
                return Err(ErrorKind::IsADirectory.into());
            }
            (Node::Directory(_), Some(Node::File(_))) => {
                return Err(ErrorKind::NotADirectory.into());
            }
            (Node::Directory(_), Some(Node::Directory(_))) if !self.list(to)?.is_empty() => {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            (Node::Directory(_), _) if to.starts_with(from) => {
                return Err(ErrorKind::InvalidInput.into());
            }
            _ => {}
        }
        self.change(Change { node, from: Some(source), to: Some(target), is_link: false });
        Ok(())
    }

    /// Unlinks a file.
    pub(super) fn remove(&mut self, path: &Path) -> io::Result<FileId> {
        let file = self.file(path)?;
        let at = entry(&self.visible, path)?;
        self.change(Change { node: Node::File(file), from: Some(at), to: None, is_link: false });
        Ok(file)
    }

    /// Keeps a name until [`remove_doomed`](Self::remove_doomed) is called for its file.
    pub(super) fn doom(&mut self, path: &Path) -> io::Result<()> {
        self.doomed.push((entry(&self.visible, path)?, self.file(path)?));
        Ok(())
    }

    pub(super) fn is_doomed(&self, path: &Path) -> bool {
        self.doomed.iter().any(|(at, _)| entry(&self.visible, path).is_ok_and(|own| own == *at))
    }

    /// Unlinks the doomed names of the files that have been closed.
    pub(super) fn remove_doomed(&mut self, is_closed: impl Fn(FileId) -> bool) {
        let closed: Vec<_> = self.doomed.extract_if(.., |(_, file)| is_closed(*file)).collect();
        for (at, file) in closed {
            self.change(Change {
                node: Node::File(file),
                from: Some(at),
                to: None,
                is_link: false,
            });
        }
    }

    /// Unlinks a file in both the visible and the durable tree.
    pub(super) fn lose(&mut self, path: &Path) -> io::Result<FileId> {
        let file = self.file(path)?;
        let at = entry(&self.visible, path)?;
        // Apply earlier changes to this entry first, so that none of them can restore it.
        self.make_durable(|entry| *entry == at);
        self.doomed.retain(|(doomed, _)| *doomed != at);
        self.visible.remove(&at);
        self.durable.remove(&at);
        Ok(file)
    }

    /// Creates a hard link.
    pub(super) fn link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let node = Node::File(self.file(from)?);
        let from = entry(&self.visible, from)?;
        let to = entry(&self.visible, to)?;
        if self.visible.contains_key(&to) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.change(Change { node, from: Some(from), to: Some(to), is_link: true });
        Ok(())
    }

    /// Makes the changes in one directory durable.
    pub(super) fn sync(&mut self, directory: DirectoryId) {
        self.make_durable(|(parent, _)| *parent == directory);
    }

    /// Makes every name along `path` durable, if that path still leads to `file`.
    pub(super) fn sync_path(&mut self, path: &Path, file: FileId) {
        if self.file(path).ok() != Some(file) {
            return;
        }
        let along: Vec<Entry> =
            path.ancestors().filter_map(|path| entry(&self.visible, path).ok()).collect();
        let is_chosen = |change: &Change| change.to.as_ref().is_some_and(|to| along.contains(to));
        if self.unsynced.iter().any(|(_, change)| is_chosen(change)) {
            self.make_changes_durable(is_chosen);
        }
    }

    /// Applies each unsynced change with probability `per_mille`, in order, and discards the rest.
    pub(super) fn power_cut(&mut self, per_mille: u32, random: &mut Random) {
        for (_, change) in std::mem::take(&mut self.unsynced) {
            if random.chance(per_mille) {
                change.apply(&mut self.durable);
            }
        }
        self.drop_unreachable();
        self.visible = self.durable.clone();
    }

    /// Returns the numbers of the operations whose changes are unsynced.
    pub(super) fn unsynced_operations(&self) -> impl Iterator<Item = u64> {
        self.unsynced.iter().map(|(operation, _)| *operation)
    }

    /// Keeps the unsynced changes of these operations from ever reaching the disk.
    pub(super) fn discard_unsynced(&mut self, operations: &Range<u64>) {
        self.unsynced.retain(|(operation, _)| !operations.contains(operation));
    }

    /// Returns whether either tree or any unsynced change refers to this file.
    pub(super) fn mentions(&self, file: FileId) -> bool {
        let node = Node::File(file);
        self.is_visible(file)
            || self.durable.values().any(|found| *found == node)
            || self.unsynced.iter().any(|(_, change)| change.node == node)
    }

    /// Returns whether the file has a name in the visible tree.
    pub(super) fn is_visible(&self, file: FileId) -> bool {
        self.visible.values().any(|found| *found == Node::File(file))
    }

    /// Returns the files that have a name in the visible tree, sorted.
    pub(super) fn visible_files(&self) -> Vec<FileId> {
        let mut files = Vec::with_capacity(self.visible.len());
        for node in self.visible.values() {
            if let Node::File(file) = node {
                files.push(*file);
            }
        }

        files.sort_unstable();
        files
    }

    /// Returns all visible files with their absolute paths, sorted.
    pub(super) fn files(&self) -> Vec<(PathBuf, FileId)> {
        self.files_below(ROOT)
    }

    /// Like [`files`](Self::files), as if `top` were the root.
    pub(super) fn files_below(&self, top: DirectoryId) -> Vec<(PathBuf, FileId)> {
        let mut files = Vec::new();
        let mut open = vec![(PathBuf::from("/"), top)];
        while let Some((path, directory)) = open.pop() {
            for (name, node) in children(&self.visible, directory) {
                match node {
                    Node::Directory(inner) => open.push((path.join(name), *inner)),
                    Node::File(file) => files.push((path.join(name), *file)),
                }
            }
        }
        files.sort();
        files
    }

    /// Applies a change to the visible tree and records it as unsynced.
    fn change(&mut self, change: Change) {
        change.apply(&mut self.visible);
        self.unsynced.push((self.operation, change));
    }

    /// Makes the changes to the chosen entries durable.
    fn make_durable(&mut self, chosen: impl Fn(&Entry) -> bool) {
        self.make_changes_durable(|change| change.entries().any(&chosen));
    }

    /// Makes the chosen changes durable, together with the earlier changes that they depend on. For
    /// example, a rename can only be durable if the creation of its file is.
    fn make_changes_durable(&mut self, chosen: impl Fn(&Change) -> bool) {
        // Walk from the newest change to the oldest. `carried` marks the changes that become
        // durable, and `needed` collects their entries, so that earlier changes to those are marked
        // too.
        let mut needed: BTreeSet<Entry> = BTreeSet::new();
        let mut carried = vec![false; self.unsynced.len()];
        for ((_, change), carried) in self.unsynced.iter().zip(&mut carried).rev() {
            *carried = chosen(change) || change.entries().any(|at| needed.contains(at));
            if *carried {
                needed.extend(change.entries().cloned());
            }
        }
        let mut carried = carried.into_iter();
        let durable = &mut self.durable;
        self.unsynced.retain(|(_, change)| {
            let carried = carried.next().expect("one mark for each change");
            if carried {
                change.apply(durable);
            }
            !carried
        });
    }

    /// Drops the durable entries of directories that did not survive.
    fn drop_unreachable(&mut self) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut open = vec![ROOT];
        while let Some(directory) = open.pop() {
            for (_, node) in children(&self.durable, directory) {
                match node {
                    Node::Directory(inner) if reached.insert(*inner) => open.push(*inner),
                    Node::Directory(_) | Node::File(_) => {}
                }
            }
        }
        self.durable.retain(|(parent, _), _| reached.contains(parent));
    }
}

/// Returns the names in a directory, sorted, and their nodes.
fn children(tree: &Tree, directory: DirectoryId) -> impl Iterator<Item = (&String, &Node)> {
    let later = tree.range((directory, String::new())..);
    let inside = later.take_while(move |((parent, _), _)| *parent == directory);
    inside.map(|((_, name), node)| (name, node))
}

/// Splits a path into names, skipping a drive letter, the root and `.`.
fn components(path: &Path) -> io::Result<Vec<&str>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => names.push(name.to_str().ok_or(ErrorKind::InvalidInput)?),
            Component::ParentDir => return Err(ErrorKind::InvalidInput.into()),
        }
    }
    Ok(names)
}

/// Returns the directory reached by following `names` from the root.
fn walk(tree: &Tree, names: &[&str]) -> io::Result<DirectoryId> {
    names.iter().try_fold(ROOT, |directory, name| {
        match tree.get(&(directory, (*name).to_string())) {
            Some(Node::Directory(found)) => Ok(*found),
            Some(Node::File(_)) => Err(ErrorKind::NotADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    })
}

/// Returns the directory entry for `path`. The parent directory must exist.
fn entry(tree: &Tree, path: &Path) -> io::Result<Entry> {
    let names = components(path)?;
    let (last, parents) = names.split_last().ok_or(ErrorKind::IsADirectory)?;
    Ok((walk(tree, parents)?, (*last).to_string()))
}

fn file_in(tree: &Tree, path: &Path) -> io::Result<FileId> {
    match tree.get(&entry(tree, path)?) {
        Some(Node::File(file)) => Ok(*file),
        Some(Node::Directory(_)) => Err(ErrorKind::IsADirectory.into()),
        None => Err(ErrorKind::NotFound.into()),
    }
}
