//! The names that most command handlers need.

pub(super) use super::{Command, Keys, numbers};
pub(super) use crate::encoding::head::{Head, Kind};
pub(super) use crate::error::CommandError::{self, Arity, Syntax};
pub(super) use crate::error::{Result, check_size, refuse, refuse_if};
pub(super) use crate::resp::{Args, Reply, parse_integer};
pub(super) use crate::state::apply::{Apply, KeyState};
pub(super) use crate::state::budget::{ELEMENT_OVERHEAD, Store};
pub(super) use crate::state::events::EventClass;
pub(super) use crate::state::reader::Reader;
