//! `RESTORE`, which reads all encodings that [`crate::rdb`] knows.
//!
//! It never trusts a length in the payload, and it writes elements as it decodes them, so the
//! budget of the log entry bounds its work and an error rolls everything back.

use crate::commands::keys::expire::PX;
use crate::commands::prelude::*;
use crate::encoding::head::PAYLOAD_LEN_MAX;
use crate::rdb::input::Input;
use crate::rdb::value::{self, STRING};
use crate::rdb::{self, Element, require};
use crate::types::{
    ByteString, Collection, Dictionary, End, Hash, List, Pending, SortedSet, Stream,
};

/// Parses the options of `RESTORE`, and returns `REPLACE` and `ABSTTL`. `IDLETIME` and `FREQ` only
/// guide eviction, and keys are never evicted.
fn parse_options(args: Args<'_>) -> Result<(bool, bool), CommandError> {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut rest = args.rest(4);
    let mut hint = None;
    while !rest.is_empty() {
        if rest.take("replace") {
            replaces = true;
        } else if rest.take("absttl") {
            is_absolute = true;
        } else {
            // The two hints exclude each other.
            let name = *hint.get_or_insert(if rest.is(0, "freq") { "freq" } else { "idletime" });
            match (name, numbers::integer(rest.take_value(name).ok_or(Syntax)?)?) {
                ("idletime", 0..) | ("freq", 0..=255) => {}
                ("idletime", _) => return refuse("ERR Invalid IDLETIME value, must be >= 0"),
                _ => return refuse("ERR Invalid FREQ value, must be >= 0 and <= 255"),
            }
        }
    }
    Ok((replaces, is_absolute))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(super) fn restore(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (replaces, is_absolute) = parse_options(args)?;
    let key = apply.find(args.at(1))?;
    refuse_if(key.live().is_some() && !replaces, "BUSYKEY Target key name already exists.")?;

    let mut expire_ms = match numbers::integer(args.at(2))? {
        ..0 => return refuse("ERR Invalid TTL value, must be >= 0"),
        0 => None,
        time if is_absolute => Some(apply.time().check_deadline(time.unsigned_abs())?),
        ttl => {
            let time = ttl.checked_add_unsigned(PX.start_ms(apply, ttl.unsigned_abs())?);
            Some(time.ok_or(CommandError::InvalidExpire("restore"))?.unsigned_abs())
        }
    };

    let mut input = Input::for_entry(rdb::unseal(args.at(3)).ok_or(rdb::DAMAGED)?);
    match input.array()? {
        [STRING] => match input.string()? {
            bytes if bytes.len() <= PAYLOAD_LEN_MAX => apply.put(&key, &bytes, expire_ms)?,
            // A compressed payload can hold more than fits into a head.
            bytes => {
                let mut string = ByteString::default();
                string.write(apply, 0, &bytes)?;
                string.save(apply, &key, expire_ms)?;
            }
        },
        [type_byte] => {
            let rows = restore_collection(apply, type_byte, &mut input)?;
            if rows.len == 0 && rows.kind() == Kind::Hash {
                // All fields have expired, and so has the key.
                expire_ms = Some(apply.time_ms);
            }
            apply.put_collection(&key, &rows, expire_ms)?;
        }
    }
    require(input.is_empty())?;

    if expire_ms.is_none_or(|expire_ms| expire_ms > apply.time_ms) {
        apply.notify(EventClass::Generic, "restore", &key);
    } else if key.live().is_some() {
        apply.notify(EventClass::Generic, "del", &key);
    }
    reply.ok();
    Ok(())
}

fn restore_collection(
    apply: &mut Apply<'_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let kind = value::kind_of(type_byte)?;
    if kind == Kind::Stream {
        return restore_stream(apply, type_byte, input);
    }

    // Only the one that matches `kind` gets any elements.
    let mut list = List::default();
    let mut set = Dictionary::from(Collection::new(Kind::Set));
    let mut sorted_set = SortedSet::default();
    let mut hash = Hash::open(apply, Collection::new(Kind::Hash), apply.time_ms)?;
    let mut has_elements = false;
    value::decode(type_byte, input, &mut |element| -> Result {
        has_elements = true;
        match element {
            Element::ListElement(element) => list.push(apply, End::Right, element)?,
            Element::SetMember(member) => require(set.insert(apply, member, &[])?)?,
            Element::SortedSetMember(name, score) => {
                require(sorted_set.score(apply, name)?.is_none())?;
                sorted_set.update(apply, name, None, score)?;
            }
            // A field that has expired is left out.
            Element::HashField(_, _, Some(expire_ms)) if expire_ms <= apply.time_ms => {
                apply.time().check_deadline(expire_ms)?;
            }
            Element::HashField(field, value, expire_ms) => {
                require(hash.insert(apply, field, value)?)?;
                if let Some(expire_ms) = expire_ms {
                    hash.expire(apply, field, expire_ms)?;
                }
            }
            _ => unreachable!("strings and streams are restored elsewhere"),
        }
        Ok(())
    })?;

    require(has_elements)?;
    match kind {
        Kind::List => list.finish(apply),
        Kind::SortedSet => sorted_set.finish(apply),
        Kind::Hash => hash.finish(apply),
        _ => Ok(set.rows),
    }
}

fn restore_stream(
    apply: &mut Apply<'_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut stream = Stream::open(Collection::new(Kind::Stream))?;
    let mut group = None;
    let mut consumer = None;

    value::decode(type_byte, input, &mut |element| -> Result {
        match (element, &group, &consumer) {
            (Element::StreamEntry(id, strings), ..) => {
                stream.append(apply, id, strings.iter().copied())?;
            }
            (Element::StreamState { last_id, max_deleted_id, entries_added }, ..) => {
                stream.last_id = last_id;
                stream.max_deleted_id = max_deleted_id;
                stream.entries_added = entries_added;
            }
            (Element::Group { name, last_delivered, entries_read }, ..) => {
                let entries_read = match type_byte {
                    value::STREAM_1 => stream.added_through(last_delivered),
                    _ => entries_read,
                };
                require(stream.group(apply, name)?.is_none())?;
                group = Some(stream.create_group(apply, name, last_delivered, entries_read)?);
            }
            (Element::Consumer { name, seen_ms, active_ms }, Some(group), _) => {
                let (touched, is_new) =
                    stream.touch_consumer(apply, group, name, seen_ms, active_ms)?;
                require(is_new)?;
                consumer = Some(touched);
            }
            (Element::Pending { id, delivered_ms, deliveries }, Some(group), Some(consumer)) => {
                let pending = Pending::new(id, consumer, delivered_ms, deliveries);
                stream.put_pending(apply, group, &pending)?;
            }
            _ => unreachable!("a stream's elements are decoded in order"),
        }
        Ok(())
    })?;

    stream.finish(apply)
}
