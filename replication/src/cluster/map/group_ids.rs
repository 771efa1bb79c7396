//! Serializes [`GroupId`], which belongs to a crate that does not depend on `serde`.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ids::GroupId;

/// Serializes a field that is a group id.
#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupId")]
pub(super) struct GroupIdField(u64);

/// Serializes a map whose keys are group ids.
pub(super) fn serialize<S: Serializer, T: Serialize>(
    map: &BTreeMap<GroupId, T>,
    out: S,
) -> Result<S::Ok, S::Error> {
    out.collect_map(map.iter().map(|(id, value)| (id.0, value)))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<BTreeMap<GroupId, T>, D::Error> {
    let map = BTreeMap::<u64, T>::deserialize(input)?;
    Ok(map.into_iter().map(|(id, value)| (GroupId(id), value)).collect())
}
