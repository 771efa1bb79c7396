//! Serializes [`GroupId`], which belongs to a crate that does not depend on `serde`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ids::GroupId;

pub(super) fn serialize<S: Serializer>(id: &GroupId, out: S) -> Result<S::Ok, S::Error> {
    id.0.serialize(out)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<GroupId, D::Error> {
    u64::deserialize(input).map(GroupId)
}

/// Serializes a map whose keys are group ids.
pub(super) mod keys {
    use std::collections::BTreeMap;

    use super::{Deserialize, Deserializer, GroupId, Serialize, Serializer};

    pub(in super::super) fn serialize<S: Serializer, T: Serialize>(
        map: &BTreeMap<GroupId, T>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        out.collect_map(map.iter().map(|(id, value)| (id.0, value)))
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
        input: D,
    ) -> Result<BTreeMap<GroupId, T>, D::Error> {
        let map = BTreeMap::<u64, T>::deserialize(input)?;
        Ok(map.into_iter().map(|(id, value)| (GroupId(id), value)).collect())
    }
}
