//! The part of the cluster map that survives a restore: databases, groups and slots, but no nodes.
//!
//! The backup of every group stores this *layout* in its `details`. A restore saves it in a file in
//! the new directory. The node that opens that directory turns it into the first map of a new
//! cluster, and then removes the file.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use strandline_backup::{Archive, Error, Point, RESTORED_FILE, Result, details_at};
use strandline_disk::remove_durably;
use strandline_replication::cluster::joining::Part;
use strandline_replication::cluster::{
    ClusterMap, ClusterVersion, DEFAULT_DATABASE, Rule, SlotSet, UnsupportedVersion,
};

use crate::GroupId;
use crate::platform::disk;

/// The version of the file in a restored directory. In an archive, the archive's version applies.
const RESTORED_VERSION: u32 = 1;

/// The contents of the file in a restored directory.
#[derive(Serialize)]
struct Restored<T> {
    version: u32,
    layout: T,
}

/// The databases of a cluster or of a standalone store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The cluster version that a program must support to use the data.
    pub cluster_version: ClusterVersion,
    /// The id of the cluster, or `None` for a standalone store.
    pub cluster: Option<u64>,
    /// The databases by name.
    pub databases: BTreeMap<String, DatabaseLayout>,
    /// The highest group id that was ever used. Stored data may contain the ids of removed groups.
    pub last_group: u64,
    /// See [`ClusterMap::users`].
    #[serde(serialize_with = "serialize_users", deserialize_with = "deserialize_users")]
    pub users: Vec<u8>,
    /// In a restored directory that has only some of the groups, which ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Share>,
    /// The login that the settings of a standalone server require, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<Login>,
}

/// How a server's settings keep clients out. A password has the form of `#` and its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The valid password, or `None` if the settings define users instead.
    pub password: Option<String>,
    /// The password in the configuration, which a command may have replaced. It can be empty.
    pub configured: String,
}

/// Longer users are stored as a string with one character for each byte. A backup keeps the layout
/// of each group in memory, where every number of a JSON array takes 32 bytes.
const USERS_ARRAY_LEN_MAX: usize = 64 << 10;

fn serialize_users<S: Serializer>(users: &[u8], out: S) -> std::result::Result<S::Ok, S::Error> {
    if users.len() <= USERS_ARRAY_LEN_MAX {
        return users.serialize(out);
    }
    users.iter().copied().map(char::from).collect::<String>().serialize(out)
}

fn deserialize_users<'de, D: Deserializer<'de>>(
    input: D,
) -> std::result::Result<Vec<u8>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Stored {
        Array(Vec<u8>),
        Text(String),
    }

    match Stored::deserialize(input)? {
        Stored::Array(users) => Ok(users),
        Stored::Text(text) => {
            text.chars().map(|letter| u8::try_from(letter).map_err(D::Error::custom)).collect()
        }
    }
}

/// Describes a restore that has divided the groups among several directories, one for each future
/// node. Each of those directories is a *part*, and the parts are numbered from 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The part in this directory.
    pub part: Part,
    /// The number of the part that has each group. A group that is not listed has an empty log, and
    /// starts in part 1.
    pub groups: BTreeMap<u64, u16>,
}

impl Share {
    /// Returns the groups in this directory.
    pub fn own_groups(&self) -> impl Iterator<Item = GroupId> {
        let own = self.groups.iter().filter(|(_, number)| **number == self.part.number);
        own.map(|(id, _)| GroupId(*id))
    }
}

/// One database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseLayout {
    /// Whether it is a Redis Cluster.
    pub is_sharded: bool,
    /// Whether the planner moves its slots.
    pub is_balanced: bool,
    /// The number of replicas of each group.
    pub copies: u8,
    /// The slots of each group, by the group's id.
    pub groups: BTreeMap<u64, SlotSet>,
    /// The key prefixes that are spread over several groups. They are not archived, because a
    /// restore takes them from the log of the *home*, the group that has all other keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Rule>,
}

impl DatabaseLayout {
    /// Returns the id of the home group, which has slot 0. A sharded database has no home.
    pub fn home(&self) -> Option<u64> {
        let home = self.groups.iter().find(|(_, slots)| slots.contains(0) && !self.is_sharded);
        home.map(|(id, _)| *id)
    }

    /// Whether the database is not sharded, but can have keys in other groups than its home.
    pub fn is_spread(&self) -> bool {
        self.rules.iter().any(|rule| rule.stage.is_apart())
    }
}

impl Layout {
    /// Returns the layout of a standalone store.
    pub fn standalone() -> Layout {
        let groups = [(GroupId::FIRST.0, SlotSet::all())].into();
        let database = DatabaseLayout { copies: 1, groups, ..DatabaseLayout::default() };
        let databases = [(DEFAULT_DATABASE.to_owned(), database)].into();
        Layout {
            cluster_version: ClusterVersion::NEWEST,
            cluster: None,
            databases,
            last_group: GroupId::FIRST.0,
            users: Vec::new(),
            share: None,
            login: None,
        }
    }

    /// Returns the layout of a cluster, without the rules for prefixes.
    pub fn of_map(map: &ClusterMap) -> Layout {
        let databases = map.databases.iter().map(|(name, database)| {
            let groups = map.groups_of(name).map(|(id, _)| (id.0, database.slots.slots_of(id)));
            let layout = DatabaseLayout {
                is_sharded: database.is_sharded,
                is_balanced: database.is_balanced,
                copies: database.copies,
                groups: groups.collect(),
                rules: Vec::new(),
            };
            (name.clone(), layout)
        });
        Layout {
            cluster_version: map.formats.required,
            cluster: Some(map.cluster.0),
            databases: databases.collect(),
            last_group: map.last_group,
            users: map.users.clone(),
            share: None,
            login: None,
        }
    }

    /// Returns the layout of a store or cluster at `point`. It is `None` for an embedded store, and
    /// if no backup precedes the point.
    ///
    /// # Errors
    ///
    /// As for [`details_at`], or [`Error::Incompatible`] if the details are not a layout or need a
    /// newer program.
    pub fn at(archives: &[Archive], point: &Point) -> Result<Option<Layout>> {
        let details = details_at(archives, point)?.unwrap_or_default();
        check_version(&details).map_err(|error| Error::Incompatible(error.to_string()))?;
        serde_json::from_value(details).map_err(|error| {
            Error::Incompatible(format!("the backups describe no cluster: {error}"))
        })
    }

    /// Returns the layout in a directory that was restored and has not been used since.
    ///
    /// # Errors
    ///
    /// An error of the disk, `WrongDirectory` if the file needs a newer program, or `Malformed`.
    pub fn of_restored(dir: &Path) -> strandline_engine::Result<Option<Layout>> {
        use strandline_engine::Error::{Malformed, WrongDirectory};

        let path = dir.join(RESTORED_FILE);
        let bytes = match disk::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                let error =
                    strandline_wal::Error::Io { operation: "read", path, offset: 0, source };
                return Err(error.into());
            }
        };

        let path = path.display();
        Layout::decode(&bytes).map(Some).map_err(|error| match error.kind() {
            ErrorKind::Unsupported => WrongDirectory { reason: format!("{path}: {error}") },
            _ => Malformed {
                what: "restored directory",
                offset: 0,
                reason: format!("{path}: {error}; restore the backup again"),
            },
        })
    }

    /// Durably removes the layout from a restored directory, which is now in use.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn forget(self, dir: &Path) -> strandline_engine::Result<()> {
        let disk = disk::open_plain(dir)?;
        Ok(remove_durably(&*disk, &dir.join(RESTORED_FILE))?)
    }

    /// Encodes the layout for a restored directory.
    pub fn encode(&self) -> Vec<u8> {
        let file = Restored { version: RESTORED_VERSION, layout: self };
        serde_json::to_vec(&file).expect("a layout is plain data")
    }

    fn decode(bytes: &[u8]) -> std::io::Result<Layout> {
        let unsupported = |reason: String| std::io::Error::new(ErrorKind::Unsupported, reason);

        // Another version need not have a layout.
        let file: serde_json::Value = serde_json::from_slice(bytes)?;
        let version = u32::deserialize(&file["version"])?;
        if version != RESTORED_VERSION {
            return Err(unsupported(format!(
                "it has format version {version}, but this program reads only version \
                 {RESTORED_VERSION}; use the program that wrote it"
            )));
        }

        check_version(&file["layout"]).map_err(|error| unsupported(error.to_string()))?;
        Ok(Layout::deserialize(&file["layout"])?)
    }

    /// Returns all groups, with their databases.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, &DatabaseLayout)> {
        let databases = self.databases.values();
        databases
            .flat_map(|database| database.groups.keys().map(move |id| (GroupId(*id), database)))
    }

    /// Whether a standalone server can serve everything: there is one database, and it is neither
    /// sharded, nor spread, nor restored in parts.
    pub fn is_single(&self) -> bool {
        let is_plain = |(id, database): (GroupId, &DatabaseLayout)| {
            id == GroupId::FIRST && !database.is_sharded && !database.is_spread()
        };
        self.share.is_none() && self.groups().all(is_plain)
    }
}

/// Checks a layout before it is decoded, because a newer version may have changed its other fields.
fn check_version(layout: &serde_json::Value) -> std::result::Result<(), UnsupportedVersion> {
    let required = ClusterVersion::deserialize(&layout["cluster_version"]);
    ClusterVersion::NEWEST.check_supports(required.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_users_are_stored_as_a_string() {
        let users = (0..=u8::MAX).cycle().take(USERS_ARRAY_LEN_MAX + 1).collect();
        let layout = Layout { users, ..Layout::standalone() };
        assert!(serde_json::json!(layout)["users"].is_string());
        assert_eq!(Layout::decode(&layout.encode()).unwrap(), layout);
    }

    #[test]
    fn a_restored_layout_has_a_fixed_encoding_and_other_versions_are_refused() {
        let text = concat!(
            r#"{"version":1,"layout":{"cluster_version":1,"cluster":null,"#,
            r#""databases":{"default":{"is_sharded":false,"#,
            r#""is_balanced":false,"copies":1,"groups":{"1":[[0,16383]]}}},"last_group":1,"#,
            r#""users":[]}}"#,
        );
        let layout = Layout { cluster_version: ClusterVersion::FIRST, ..Layout::standalone() };
        assert_eq!(layout.encode(), text.as_bytes());
        assert_eq!(Layout::decode(text.as_bytes()).unwrap(), layout);

        let login = Some(Login { password: Some("#b".into()), configured: "#a".into() });
        let layout = Layout { login, ..layout };
        let text = text.replace("[]}}", r##"[],"login":{"password":"#b","configured":"#a"}}}"##);
        assert_eq!(layout.encode(), text.as_bytes());
        assert_eq!(Layout::decode(text.as_bytes()).unwrap(), layout);

        let error = Layout::decode(br#"{"version":2,"layout":[]}"#).unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");
        let error =
            Layout::decode(br#"{"version":1,"layout":{"cluster_version":99}}"#).unwrap_err();
        assert!(error.to_string().contains("needs cluster version 99"), "{error}");
    }
}
