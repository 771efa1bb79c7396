//! Finds archives in a target, and reads the backups and the other objects of one archive.
//!
//! A target holds one directory for each store or cluster, and in it one archive for each group:
//! `URL/store-ID/group-1` or `URL/cluster-ID/group-N`. Stores therefore cannot prune or overwrite
//! each other's backups, even if they share a URL.
//!
//! The archiver, restores, pruning and verification all read through this module. A backup's
//! *manifest* names its *base*, a checkpoint whose files are stored in *chunks*, and its
//! *timeline*, an unbroken sequence of log entries that is stored in *segments*. A timeline's
//! *tip* records where it ends. The *era* rises whenever the store's clock goes back, so times are
//! compared as `(era, time)`.

pub(crate) mod owner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strandline_engine::{GroupId, Index};

use self::owner::Owner;
use crate::error::unless_damaged;
use crate::format::{
    self, BACKUPS, BackupId, CHUNKS, Invalid, Json, LOG, Manifest, Segment, SegmentName, TIPS, Tip,
};
use crate::{Error, Result, Target};

/// The [program](crate::Source::program) of a store that has no state machine.
pub const EMBEDDED: &str = "embedded";

/// The [program](crate::Source::program) of the library's replicated stores.
pub const REPLICATED: &str = "replicated";

/// The backups and the archived log of one group.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) target: Target,
    /// The directory that has the archives of all groups.
    store: Target,
    group: GroupId,
    /// The directory that is backed up here, if the archive was opened for it.
    pub(crate) owner: Option<Arc<Owner>>,
}

/// The description of a complete backup.
#[derive(Clone, Debug)]
pub struct Backup(pub(crate) Manifest);

impl Backup {
    /// The name, which is unique within the archive. It starts with the time.
    pub fn name(&self) -> String {
        self.0.name()
    }

    /// The time of the backup, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.0.time_ms
    }

    /// The last log entry that the backup includes.
    pub fn index(&self) -> Index {
        Index(self.0.index)
    }

    /// The position of the last commit that the backup includes.
    pub fn position(&self) -> u64 {
        self.0.position.unwrap_or(self.0.index)
    }

    /// The digest against which a restore checks the data at [`index`](Backup::index). It also
    /// depends on how the data is stored, so two backups of the same data can have different ones.
    pub fn digest(&self) -> u64 {
        self.0.digest
    }

    /// The bytes of tables in the backup, including those that it shares with other backups.
    pub fn table_bytes(&self) -> u64 {
        self.0.base.len()
    }

    /// See [`Source::program`](crate::Source::program).
    pub fn program(&self) -> &str {
        &self.0.program
    }

    /// See [`Source::details`](crate::Source::details).
    pub fn details(&self) -> &serde_json::Value {
        &self.0.details
    }

    /// Returns the error for a program of the kind `expected` that cannot restore this backup.
    #[doc(hidden)]
    pub fn of_another_program(&self, expected: &str) -> Error {
        let name = self.name();
        let kind = self.program();
        let means = match kind {
            EMBEDDED => "`strandline::backup::restore`",
            REPLICATED => "`strandline::replicated::restore`",
            _ => "the program that wrote it",
        };
        Error::Incompatible(format!(
            "backup {name} is of a store of the kind '{kind}', not '{expected}'; restore it with \
             {means}"
        ))
    }
}

/// The backups that an archive held at one moment.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The readable backups, oldest first.
    pub backups: Vec<Backup>,
    /// The names of the backups whose manifests are corrupt, oldest first, with the errors.
    pub damaged: Vec<(String, Error)>,
    /// The readable tips of the backups' timelines.
    pub(crate) tips: BTreeMap<String, Tip>,
    /// The backups that would lead to the most recent state, or be the newest, if their manifests
    /// were not missing.
    pub(crate) lost: Vec<Lost>,
}

/// A backup that a tip names, but whose manifest is missing.
#[derive(Debug)]
pub(crate) struct Lost {
    id: BackupId,
    timeline: String,
    /// The era and the time up to which the log after it is archived.
    pub(crate) reach: (u64, u64),
}

impl Catalog {
    /// Returns the last index to which the log after `backup` is archived, and the time, in
    /// milliseconds since the Unix epoch, before which all acknowledged writes are included.
    pub fn archived_until(&self, backup: &Backup) -> (Index, u64) {
        let Manifest { timeline, index, .. } = &backup.0;
        let archived = self.tips.get(timeline).map_or(0, |tip| tip.index);
        (Index(archived.max(*index)), self.reach(backup).1)
    }

    /// Returns the era and the time up to which the log after `backup` is archived.
    pub(crate) fn reach(&self, Backup(manifest): &Backup) -> (u64, u64) {
        let tip = self.tips.get(&manifest.timeline).map(|tip| (tip.era, tip.time_ms));
        tip.unwrap_or_default().max((manifest.era, manifest.time_ms))
    }

    /// Returns the backup from which the most recent state is restored. It is not the newest backup
    /// if the log of another timeline reaches a later time.
    pub fn latest(&self) -> Option<&Backup> {
        self.backups.iter().max_by_key(|backup| self.reach(backup))
    }

    /// Returns the era and the time of the most recent state.
    pub(crate) fn present(&self) -> (u64, u64) {
        self.latest().map(|backup| self.reach(backup)).unwrap_or_default()
    }

    /// Returns the backups that `tips` name and that are missing, although pruning would have kept
    /// them: it never deletes the newest backup, or the one that leads to the most recent state.
    fn find_lost(&self, tips: BTreeMap<String, Tip>) -> Vec<Lost> {
        let newest = self.backups.last().map(|backup| backup.0.id());
        let lost = tips.into_iter().filter_map(|(timeline, tip)| {
            let id = tip.backup?;
            let reach = (tip.era, tip.time_ms).max((id.era, id.time_ms));
            let is_kept = Some(id) > newest || reach > self.present();
            let exists = self.backups.iter().any(|backup| backup.0.id() == id)
                || self.damaged.iter().any(|(name, _)| *name == id.name());
            (is_kept && !exists).then_some(Lost { id, timeline, reach })
        });
        lost.collect()
    }

    /// Returns whether the clock has gone back since the oldest backup.
    pub fn has_several_eras(&self) -> bool {
        self.backups.first().is_some_and(|oldest| oldest.0.era != self.present().0)
    }
}

fn is_store(name: &str) -> bool {
    name.starts_with("store-") || name.starts_with("cluster-")
}

impl Target {
    /// Returns the archive for `group` of the store or cluster with this name. The name must start
    /// with `store-` or `cluster-`.
    pub fn archive(&self, store: &str, group: GroupId) -> Archive {
        let store = self.child(store);
        Archive { target: store.child(&format!("group-{group}")), store, group, owner: None }
    }

    /// Finds the stores and clusters that have backups here, and returns the archives of each in
    /// the order of their groups. The URL may also be the directory of one store.
    ///
    /// # Errors
    ///
    /// [`Error::NoBackup`] if there is none, or [`Error::Target`].
    pub fn stores(&self) -> Result<Vec<Vec<Archive>>> {
        let names = self.list("")?;
        let mut stores = vec![self.groups_among(&names)];
        let has_name = self.url().rsplit(std::path::is_separator).next().is_some_and(is_store);
        if self.is_encrypted() && !stores[0].is_empty() && !has_name {
            return Err(Error::InvalidInput(format!(
                "encrypted backups are bound to the name of their directory, so {} must end with \
                 the original store-ID or cluster-ID",
                self.url()
            )));
        }

        for name in names.iter().filter(|name| is_store(name)) {
            let store = self.child(name);
            stores.push(store.groups_among(&store.list("")?));
        }
        stores.retain(|archives| !archives.is_empty());
        if stores.is_empty() {
            Err(Error::NoBackup(format!("{} holds no backups; check the URL", self.url())))
        } else {
            Ok(stores)
        }
    }

    /// Returns the archives of the only store or cluster that has backups here.
    ///
    /// # Errors
    ///
    /// As for [`stores`](Target::stores), and [`Error::InvalidInput`] if there are several. The
    /// newest may be an empty replacement for the one that was lost, so the caller must choose.
    pub fn only_store(&self) -> Result<Vec<Archive>> {
        let mut stores = self.stores()?;
        if stores.len() == 1 {
            return Ok(stores.remove(0));
        }
        let urls: Vec<&str> = stores.iter().map(|archives| archives[0].store_url()).collect();
        Err(Error::InvalidInput(format!(
            "{} holds the backups of several stores; use one of these URLs: {}",
            self.url(),
            urls.join(", ")
        )))
    }

    /// Fails if the store of `archive` would begin plain backups beside encrypted ones. It has
    /// probably been restored from those, and then started without their key.
    pub(crate) fn check_may_be_plain(&self, archive: &Archive) -> Result<()> {
        if self.is_encrypted() {
            return Ok(());
        }

        let mut refusal = Ok(());
        for name in self.list("")?.iter().filter(|name| is_store(name)) {
            let store = self.child(name);
            let is_own = store.url() == archive.store_url();
            // Another store's directory may be closed to this user.
            for other in store.groups_among(&store.list("").unwrap_or_default()) {
                let Some(newest) = other.manifests().unwrap_or_default().pop() else { continue };
                match other.target.check_key(&format!("{BACKUPS}/{newest}")) {
                    Err(error @ Error::WrongKey { .. }) => refusal = Err(error),
                    // Only the group is new.
                    Ok(()) if is_own => return Ok(()),
                    _ => {}
                }
                break;
            }
        }
        refusal
    }

    fn groups_among(&self, names: &[String]) -> Vec<Archive> {
        let archive = |name: &String| {
            let group = GroupId(name.strip_prefix("group-")?.parse().ok()?);
            Some(Archive { target: self.child(name), store: self.clone(), group, owner: None })
        };
        let mut archives: Vec<Archive> = names.iter().filter_map(archive).collect();
        archives.sort_by_key(Archive::group);
        archives
    }
}

impl Archive {
    pub(crate) fn owned_by(self, owner: Arc<Owner>) -> Archive {
        Archive { owner: Some(owner), ..self }
    }

    /// Records in the directory for which this archive was opened that the archive has had a
    /// backup, so that the directory does not begin it afresh.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    #[doc(hidden)]
    pub fn note_backup(&self) -> Result<()> {
        self.owner.as_ref().map_or(Ok(()), |owner| owner.note_backup(self))
    }

    /// The group whose backups these are.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The URL of the archive.
    pub fn url(&self) -> &str {
        self.target.url()
    }

    /// The URL of the store or cluster to which the archive belongs.
    pub fn store_url(&self) -> &str {
        self.store.url()
    }

    /// Returns the archives of all groups of the same store, in the order of the groups.
    ///
    /// # Errors
    ///
    /// [`Error::Target`].
    pub fn of_all_groups(&self) -> Result<Vec<Archive>> {
        Ok(self.store.groups_among(&self.store.list("")?))
    }

    /// Returns the time of the newest backup that `group` of the same store has, with one listing.
    ///
    /// # Errors
    ///
    /// [`Error::Target`].
    pub fn newest_of_group(&self, group: GroupId) -> Result<Option<u64>> {
        let names = self.store.list(&format!("group-{group}/{BACKUPS}"))?;
        let time_ms = |name: &String| name.strip_suffix(".json")?.split_once('-')?.0.parse().ok();
        Ok(names.iter().filter_map(time_ms).max())
    }

    /// Reads the manifests of all backups.
    ///
    /// # Errors
    ///
    /// [`Error::Target`], [`Error::WrongKey`], or [`Error::Incompatible`] for another version of
    /// the format.
    pub fn catalog(&self) -> Result<Catalog> {
        self.read_catalog(self.manifests()?, self.tips()?)
    }

    /// Reads as many manifests as an archiver needs, however many there are: that of the newest
    /// backup of each timeline. After any irregularity it reads all.
    pub(crate) fn catalog_of_newest(&self) -> Result<Catalog> {
        let names = self.manifests()?;
        let tips = self.tips()?;
        // Only in the first era is the last name that of the newest backup.
        if tips.values().all(|tip| tip.era == 0 && tip.backup.is_some()) {
            let catalog =
                self.read_catalog(names.last().into_iter().cloned().collect(), tips.clone())?;
            let is_read = |name: &String| {
                catalog
                    .backups
                    .iter()
                    .any(|backup| backup.0.era == 0 && backup.0.id().file() == *name)
            };
            let named = tips.values().filter_map(|tip| Some(tip.backup?.file()));
            if named.chain(names.last().cloned()).all(|name| is_read(&name)) {
                return Ok(catalog);
            }
        }
        self.read_catalog(names, tips)
    }

    /// Lists the files of the manifests.
    fn manifests(&self) -> Result<Vec<String>> {
        let mut names = self.target.list(BACKUPS)?;
        names.retain(|name| name.ends_with(".json"));
        Ok(names)
    }

    fn read_catalog(&self, mut names: Vec<String>, tips: BTreeMap<String, Tip>) -> Result<Catalog> {
        // A listing can lag behind the writes, as on a cached mount, so the backups that the tips
        // name are read whether or not they are listed.
        names.extend(tips.values().filter_map(|tip| Some(tip.backup?.file())));
        names.sort_unstable();
        names.dedup();

        let mut catalog = Catalog::default();
        for name in names {
            let Some(stem) = name.strip_suffix(".json") else { continue };
            match self.read_json(&format!("{BACKUPS}/{name}")) {
                Ok(manifest) => catalog.backups.push(Backup(manifest)),
                // It has been pruned, or `find_lost` reports it.
                Err(Error::Missing { .. }) => {}
                Err(error) if error.is_damage() => catalog.damaged.push((stem.into(), error)),
                Err(error) => return Err(error),
            }
        }
        // A wrong key makes every manifest look corrupt. Report the real cause.
        if catalog.backups.is_empty() && !catalog.damaged.is_empty() {
            self.check_key()?;
        }

        catalog.backups.sort_by_key(|backup| backup.0.id());
        for Backup(Manifest { timeline, .. }) in &catalog.backups {
            if catalog.tips.contains_key(timeline) {
                continue;
            }
            let tip = match tips.get(timeline) {
                Some(tip) => Some(*tip),
                None => unless_damaged(self.read_tip(timeline))?,
            };
            catalog.tips.extend(tip.map(|tip| (timeline.clone(), tip)));
        }
        catalog.lost = catalog.find_lost(tips);
        Ok(catalog)
    }

    /// Reads the listed tips, by timeline. It leaves out those that are damaged.
    pub(crate) fn tips(&self) -> Result<BTreeMap<String, Tip>> {
        let mut tips = BTreeMap::new();
        for name in self.target.list(TIPS)? {
            if let Some(timeline) = name.strip_suffix(".json")
                && let Some(tip) = unless_damaged(self.read_tip(timeline))?
            {
                tips.insert(timeline.to_owned(), tip);
            }
        }
        Ok(tips)
    }

    pub(crate) fn missing_manifest(&self, lost: &Lost) -> Error {
        Error::Missing { url: self.target.url_of(&lost.id.key()) }
    }

    /// Fails if all manifests were written with another key. If only some were, those are damaged.
    fn check_key(&self) -> Result<()> {
        let mut result = Ok(());
        for name in self.manifests()? {
            match self.target.check_key(&format!("{BACKUPS}/{name}")) {
                Err(Error::Missing { .. }) => {}
                mismatch @ Err(Error::WrongKey { .. }) => result = mismatch,
                checked => return checked,
            }
        }
        result
    }

    /// Fails if another group of the store is backed up with another key. A restore needs one key
    /// for all groups, and a node that lacks the key must not go on writing plain objects.
    pub(crate) fn check_key_of_other_groups(&self) -> Result<()> {
        for other in self.of_all_groups()?.iter().filter(|other| other.group != self.group) {
            other.check_key()?;
        }
        Ok(())
    }

    pub(crate) fn no_backup(&self) -> Error {
        Error::NoBackup(format!("{} holds no complete backup", self.url()))
    }

    pub(crate) fn invalid(&self, key: &str, invalid: Invalid) -> Error {
        invalid.at(self.target.url_of(key))
    }

    pub(crate) fn read_json<T: Json>(&self, key: &str) -> Result<T> {
        format::decode_json(&self.target.get(key)?).map_err(|invalid| self.invalid(key, invalid))
    }

    pub(crate) fn read_tip(&self, timeline: &str) -> Result<Tip> {
        self.read_json(&format::tip_key(timeline))
    }

    /// Fails if a timeline whose tip is unreadable, or whose newest backup is lost, may lead to a
    /// more recent state than [`Catalog::latest`]. Ignoring it would silently restore an old state,
    /// or prune a newer one.
    pub(crate) fn check_tips(&self, catalog: &Catalog) -> Result<()> {
        // An earlier backup of the same timeline reaches the same state through the log.
        let timeline = catalog.latest().map(|backup| &backup.0.timeline);
        let is_ahead =
            |lost: &&Lost| Some(&lost.timeline) != timeline && lost.reach >= catalog.present();
        if let Some(lost) = catalog.lost.iter().find(is_ahead) {
            return Err(self.missing_manifest(lost));
        }

        let Some(latest) = catalog.latest() else { return Ok(()) };
        let segments = self.segments()?;
        let (Index(reached), _) = catalog.archived_until(latest);
        for Backup(manifest) in &catalog.backups {
            let is_newest =
                catalog.backups.last().is_some_and(|newest| newest.name() == manifest.name());
            if !catalog.tips.contains_key(&manifest.timeline)
                && (is_newest || segments.after_base(manifest).1 > reached)
            {
                // The tip was missing or corrupt for the catalog. Read it again to get that error.
                self.read_tip(&manifest.timeline)?;
            }
        }
        Ok(())
    }

    /// Lists the chunks.
    pub(crate) fn chunks(&self) -> Result<BTreeSet<String>> {
        Ok(self.target.list(CHUNKS)?.into_iter().collect())
    }

    pub(crate) fn read_chunk(&self, hash: &str) -> Result<Vec<u8>> {
        let key = format!("{CHUNKS}/{hash}");
        let bytes = self.target.get(&key)?;
        if self.target.is_chunk_name(hash, &bytes) {
            Ok(bytes)
        } else {
            Err(self.invalid(&key, format::checksum_mismatch()))
        }
    }

    /// Reads a segment into `buffer`.
    pub(crate) fn read_segment<'a>(
        &self,
        name: &SegmentName,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Segment<'a>> {
        *buffer = self.target.get(&name.key())?;
        Segment::decode(name, buffer).map_err(|invalid| self.invalid(&name.key(), invalid))
    }

    /// Lists the segments of all timelines.
    pub(crate) fn segments(&self) -> Result<Segments> {
        let names = self.target.list(LOG)?;
        Ok(Segments(names.iter().filter_map(|name| SegmentName::parse(name)).collect()))
    }

    pub(crate) fn missing_log(&self, last: u64) -> Error {
        Error::MissingLog { url: self.url().into(), last: Index(last) }
    }
}

/// The segments of an archive, sorted by timeline and first index.
#[derive(Debug)]
pub(crate) struct Segments(pub(crate) Vec<SegmentName>);

impl Segments {
    /// Returns the segments that continue the base of `manifest` without a gap, and the index that
    /// they reach. Segments overlap if two nodes have archived at once.
    pub(crate) fn after_base(&self, manifest: &Manifest) -> (Vec<&SegmentName>, u64) {
        let mut run = Vec::new();
        let mut last = manifest.base.index;
        for segment in self.0.iter().filter(|segment| segment.timeline == manifest.timeline) {
            if segment.first <= last + 1 && segment.last > last {
                last = segment.last;
                run.push(segment);
            }
        }
        (run, last)
    }
}
