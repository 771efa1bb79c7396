//! Turns each [`Action`] into Redis commands, and their replies into its result.
//!
//! All keys of an action have the same hash tag and the same prefix, so it runs unchanged on a
//! sharded cluster and while that prefix is spread.

use std::str::FromStr;

use super::Wire;
use strandline_client::Reply;

use super::client::{Answer, ask, eval, transact, unexpected};
use super::{ACCOUNTS, LEASE, OVERDRAFT_MAX, records};
use crate::history::{Action, Outcome, Step};
use crate::keys::{TAGS, key_name};

/// How long a consumer blocks, in seconds.
const BLOCK_SECONDS: &str = "0.2";

/// Stands for the hash tag of the sessions' counters. They have neither a tag nor a prefix, because
/// a numbered request cannot use a spread key.
const NO_TAG: u32 = u32::MAX;

const LISTS_SCRIPT: &str = "
    local results = {}
    for at, key in ipairs(KEYS) do
        if ARGV[at] == 'read' then results[at] = redis.call('LRANGE', key, 0, -1)
        else results[at] = redis.call('RPUSH', key, ARGV[at]) end
    end
    return results";
const TRANSFER_SCRIPT: &str = "
    if (redis.call('GET', KEYS[1]) or 0) - ARGV[1] < -ARGV[3] then return false end
    redis.call('DECRBY', KEYS[1], ARGV[1])
    redis.call('INCRBY', KEYS[2], ARGV[1])
    return redis.call('RPUSH', KEYS[3], ARGV[2])";
const ACQUIRE_SCRIPT: &str = "
    if not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then return false end
    return redis.call('INCR', KEYS[2])";
const RELEASE_SCRIPT: &str = "
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
    return redis.call('DEL', KEYS[1])";

/// Returns the hash tag of the keys of an action.
pub(crate) fn tag_of(action: &Action) -> u32 {
    let number = match action {
        Action::Lists { steps } => match &steps[0] {
            Step::Append { key, .. } | Step::Read { key, .. } => key,
        },
        Action::Transfer { bank, .. } | Action::Audit { bank, .. } => bank,
        Action::Push { queue, .. }
        | Action::Take { queue, .. }
        | Action::Pop { queue, .. }
        | Action::Inspect { queue, .. } => queue,
        Action::Acquire { lock, .. } | Action::Release { lock, .. } => lock,
        Action::Count { .. } => return NO_TAG,
        Action::Store { record, .. } | Action::Fetch { record, .. } => {
            return records::tag_of(*record);
        }
    };
    number % TAGS
}

/// Executes an action and fills in its result. `by_script` selects Lua where there is a choice.
pub(super) fn execute(to: &mut dyn Wire, action: &mut Action, by_script: bool) -> Answer<()> {
    match action {
        Action::Lists { steps } => run_steps(to, steps, by_script)?,
        Action::Transfer { bank, id, from, to: payee, amount } => {
            let keys = [account(*bank, *from), account(*bank, *payee), key_name(*bank, "journal")];
            let arguments =
                [*amount, (*id).into(), OVERDRAFT_MAX].map(|argument| argument.to_string());
            if by_script {
                granted(eval(to, TRANSFER_SCRIPT, &keys, &arguments)?).map(drop)?
            } else {
                transfer_by_watch(to, &keys, *amount, &arguments[1])?
            }
        }
        Action::Audit { bank, balances, journal } => {
            let accounts: Vec<_> = (0..ACCOUNTS).map(|at| account(*bank, at)).collect();
            let mut commands = vec![format!("MGET {}", accounts.join(" "))];
            commands.extend(journal.is_some().then(|| read_list(*bank, "journal")));
            let results = transact(to, &commands)?;
            *balances = read_balances(&results[0], ACCOUNTS)?;
            *journal = results.get(1).map(numbers).transpose()?;
        }
        Action::Push { queue, job } => {
            integer(&ask(to, &format!("RPUSH {} {job}", key_name(*queue, "waiting")))?)?;
        }
        Action::Take { queue, job } => {
            let waiting = key_name(*queue, "waiting");
            let taken = key_name(*queue, "taken");
            let command = format!("BLMOVE {waiting} {taken} LEFT RIGHT {BLOCK_SECONDS}");
            *job = number(&granted(ask(to, &command)?)?)?;
        }
        Action::Pop { queue, job } => {
            let command = format!("BLPOP {} {BLOCK_SECONDS}", key_name(*queue, "waiting"));
            let reply = granted(ask(to, &command)?)?;
            let [_, element] = reply.items() else { return Err(unexpected(&reply)) };
            *job = number(element)?;
        }
        Action::Inspect { queue, taken, waiting } => {
            let results = transact(to, &["taken", "waiting"].map(|list| read_list(*queue, list)))?;
            let taken_jobs = numbers(&results[0])?;
            let waiting_jobs = numbers(&results[1])?;
            *taken = taken_jobs;
            *waiting = waiting_jobs;
        }
        Action::Acquire { lock, owner, token } => {
            let keys = [key_name(*lock, "owner"), key_name(*lock, "token")];
            let arguments = [owner.to_string(), LEASE.as_millis().to_string()];
            *token = integer(&granted(eval(to, ACQUIRE_SCRIPT, &keys, &arguments)?)?)?;
        }
        Action::Release { lock, owner } => {
            granted(eval(to, RELEASE_SCRIPT, &[key_name(*lock, "owner")], &[owner.to_string()])?)?;
        }
        Action::Count { session, request: 0, .. } => {
            *session = integer(&ask(to, "STRANDLINE SESSION OPEN")?)?;
        }
        Action::Count { counter, session, request, count } => {
            let command =
                format!("STRANDLINE SESSION DO {session} {request} INCR counter:{counter}");
            *count = integer(&ask(to, &command)?)?;
        }
        Action::Store { record, version } => records::store(to, *record, *version)?,
        Action::Fetch { record, version } => *version = records::fetch(to, *record)?,
    }

    Ok(())
}

fn run_steps(to: &mut dyn Wire, steps: &mut [Step], by_script: bool) -> Answer<()> {
    let command = |step: &Step| match step {
        Step::Append { key, value } => format!("RPUSH {} {value}", key_name(*key, "list")),
        Step::Read { key, .. } => read_list(*key, "list"),
    };
    let operands = |step: &Step| match step {
        Step::Append { key, value } => (key_name(*key, "list"), value.to_string()),
        Step::Read { key, .. } => (key_name(*key, "list"), "read".to_owned()),
    };
    let results = if by_script {
        let (keys, arguments): (Vec<_>, Vec<_>) = steps.iter().map(operands).unzip();
        match eval(to, LISTS_SCRIPT, &keys, &arguments)? {
            Reply::Array(results) if results.len() == steps.len() => results,
            other => return Err(unexpected(&other)),
        }
    } else if let [step] = steps {
        vec![ask(to, &command(step))?]
    } else {
        transact(to, &steps.iter().map(command).collect::<Vec<_>>())?
    };

    for (step, result) in steps.iter_mut().zip(&results) {
        match step {
            Step::Append { .. } => integer(result).map(drop)?,
            Step::Read { values, .. } => *values = numbers(result)?,
        }
    }
    Ok(())
}

/// Computes the new balances in the client, so that they are right only if `WATCH` works.
fn transfer_by_watch(to: &mut dyn Wire, keys: &[String; 3], amount: i64, id: &str) -> Answer<()> {
    let [payer, payee, journal] = keys;
    ask(to, &format!("WATCH {payer} {payee}"))?;
    let balances = read_balances(&ask(to, &format!("MGET {payer} {payee}"))?, 2)?;
    if balances[0] - amount < -OVERDRAFT_MAX {
        return ask(to, "UNWATCH").and(Err(Outcome::Declined));
    }

    let commands = [
        format!("SET {payer} {}", balances[0] - amount),
        format!("SET {payee} {}", balances[1] + amount),
        format!("RPUSH {journal} {id}"),
    ];
    transact(to, &commands).map(drop)
}

fn account(bank: u32, account: usize) -> String {
    key_name(bank, &format!("account:{account}"))
}

fn read_list(number: u32, name: &str) -> String {
    format!("LRANGE {} 0 -1", key_name(number, name))
}

fn read_balances(reply: &Reply, count: usize) -> Answer<Vec<i64>> {
    if reply.items().len() != count {
        return Err(unexpected(reply));
    }
    reply
        .items()
        .iter()
        .map(|item| if *item == Reply::Null { Ok(0) } else { number(item) })
        .collect()
}

fn granted(reply: Reply) -> Answer<Reply> {
    if reply == Reply::Null { Err(Outcome::Declined) } else { Ok(reply) }
}

fn integer(reply: &Reply) -> Answer<i64> {
    if let Reply::Integer(number) = reply { Ok(*number) } else { Err(unexpected(reply)) }
}

fn number<T: FromStr>(reply: &Reply) -> Answer<T> {
    let text = reply.bytes().and_then(|bytes| std::str::from_utf8(bytes).ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(|| unexpected(reply))
}

fn numbers<T: FromStr>(reply: &Reply) -> Answer<Vec<T>> {
    let Reply::Array(items) = reply else { return Err(unexpected(reply)) };
    items.iter().map(number).collect()
}
