//! `ACL`: inspects and changes users.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use strandline_node::platform::clock::{self, Instant};
use strandline_redis::acl::{self, DEFAULT_USER, Denied, RuleError, Selected, User};
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::commands::{CATEGORIES, categories, numbers, table};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use crate::clients::{Context, Next, Result, error};
use crate::config::Deployment;
use crate::core::Core;
use crate::core::auth::{self, Denial, Users};
use crate::core::client::Client;

/// The maximum total size of the arguments of `SETUSER`, in bytes. `DELUSER` can name all users.
const CHANGE_LEN_MAX: usize = 256 << 10;

/// The interval at which `ACL LOAD` looks whether the blocked clients have seen the change.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const STILL_BLOCKED: &str = "UNKNOWN the file is loaded, but a blocked command may still run with \
     its old permissions; repeat the command";

const HELP: &[&str] = &[
    "ACL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CAT [<category>]",
    "    List the categories, or the commands in <category>.",
    "DELUSER <username> [<username> ...]",
    "    Delete users on all nodes.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Report whether the user could run the command.",
    "GENPASS [<bits>]",
    "    Generate a random password.",
    "GETUSER <username>",
    "    Show a user's passwords and permissions.",
    "LIST",
    "    Show all users in the syntax of the ACL file.",
    "LOAD",
    "    Read this node's ACL file again.",
    "LOG [<count> | RESET]",
    "    Show or clear the recent denials.",
    "SETUSER <username> [<rule> ...]",
    "    Create or change a user on all nodes.",
    "USERS",
    "    List the names of all users.",
    "WHOAMI",
    "    Return the user of this connection.",
];

/// `ACL subcommand ...`
pub(crate) fn acl(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let users = &context.core.users;
    let user = context.state.login.user();
    let subcommand = String::from_utf8_lossy(args.at(1)).to_ascii_lowercase();
    let exceeds = |len_max| args.from(2).map(|arg| arg.len() + 1).sum::<usize>() > len_max;

    match (subcommand.as_str(), args.len()) {
        ("setuser", _) if exceeds(CHANGE_LEN_MAX) => {
            return Err(CommandError::CommandTooLarge.into());
        }
        ("deluser", _) if exceeds(acl::GRANTS_LEN_MAX) => {
            return Err(CommandError::CommandTooLarge.into());
        }
        ("setuser", 3..) => return set_user(context.core, args),
        ("deluser", 3..) => return delete_users(users, args),
        ("getuser", 3) => match users.get(&String::from_utf8_lossy(args.at(2))) {
            Some(user) => describe(&user, reply),
            None => reply.null(),
        },
        ("whoami", 2) => reply.bulk(user.map_or(DEFAULT_USER, |user| user.name()).as_bytes()),
        ("users", 2) => reply.bulks(users.all().iter().map(|user| user.name())),
        ("list", 2) => {
            reply.bulks(users.all().iter().map(|user| format!("user {} {user}", user.name())));
        }
        ("cat", 2) => reply.bulks(CATEGORIES.iter()),
        ("cat", 3) => {
            let category = String::from_utf8_lossy(args.at(2)).to_ascii_lowercase();
            if !CATEGORIES.contains(&category.as_str()) {
                return Err(error(format!("Unknown category '{category}'")));
            }
            reply.bulks(categories::names_in_category(&category));
        }
        ("genpass", 2 | 3) => reply.bulk(generate_password(args)?.as_bytes()),
        ("dryrun", 4..) => {
            dry_run(users, args, context.state.selected(context.state.database), reply)?
        }
        ("load", 2) if context.state.uses_forward_port() => {
            return Err(error(
                "each node has its own aclfile, and the forward port stands for all nodes: run \
                 ACL LOAD on the client port of each node, or use ACL SETUSER",
            ));
        }
        ("load", 2) => {
            load(context.core)?;
            return Ok(Next::ok_later(await_blocked_clients(context.core.clone())));
        }
        ("log", 2 | 3) => log(&mut users.log(), args, reply)?,
        ("save", 2) => {
            let text =
                "the ACL file is never written: ACL SETUSER is already durable and replicated";
            return Err(error(text));
        }
        ("help", 2) => help(reply, HELP),
        (
            "setuser" | "deluser" | "getuser" | "whoami" | "users" | "list" | "cat" | "genpass"
            | "dryrun" | "load" | "log" | "save" | "help",
            _,
        ) => return Err(subcommand_arity(args).into()),
        _ => return Err(unknown_subcommand(args).into()),
    }

    Ok(Next::Continue)
}

/// Validates the name of a user that a command is about to change.
fn changeable<'a>(users: &Users, name: &'a [u8]) -> Result<&'a str> {
    let name = acl::normalize_name(name).map_err(error)?;
    if users.is_from_file(name) {
        return Err(error(format!(
            "user '{name}' is defined in aclfile or the settings: edit it, and run ACL LOAD or restart"
        )));
    }
    Ok(name)
}

fn set_user(core: &Core, args: Args<'_>) -> Result {
    let users = &core.users;
    let name = changeable(users, args.at(2))?;
    let mut rules = acl::normalize_rules(args.from(3)).map_err(error)?;
    if let Some(rule) = rules.iter().find_map(|rule| acl::rule_for_cluster(rule))
        && core.config().deployment() == Deployment::Standalone
    {
        let reason = "Syntax error: only a cluster has named databases";
        return Err(error(RuleError::Rule { rule: rule.to_owned(), reason }));
    }

    if let Some(requirepass) = users.requirepass_rule()
        && name == DEFAULT_USER
    {
        if rules.iter().any(|rule| rule.eq_ignore_ascii_case("nopass")) {
            return Err(error("requirepass would still apply: clear that setting first"));
        }
        // From now on the replicated passwords replace `requirepass`. Carry it over, so that adding
        // a password does not lock out the clients that use the old one.
        if !users.overrides_requirepass() && rules.iter().any(|rule| rule.starts_with(['#', '!'])) {
            rules.insert(0, requirepass);
        }
    }
    if name == DEFAULT_USER {
        rules.splice(0..0, users.pending_password_rules().into_iter().flatten());
    }
    rules.insert(0, name.to_owned());
    Ok(Next::Propose { opcode: acl::OPCODE_SET_USER, arguments: rules, own: Vec::new() })
}

fn delete_users(users: &Users, args: Args<'_>) -> Result {
    let names = args.from(2).map(|name| match changeable(users, name)? {
        DEFAULT_USER => Err(error("The 'default' user cannot be removed")),
        name => Ok(name.to_owned()),
    });
    let arguments = names.collect::<Result<_>>()?;
    Ok(Next::Propose { opcode: acl::OPCODE_DELETE_USERS, arguments, own: Vec::new() })
}

fn describe(user: &User, reply: &mut Reply<'_>) {
    let mut flags = vec![if user.is_enabled() { "on" } else { "off" }];
    flags.extend(user.passwords().is_none().then_some("nopass"));
    reply.map(3 + permissions(user).len());
    reply.field("flags").set(flags.len());
    for flag in &flags {
        reply.bulk(flag.as_bytes());
    }
    reply.field("passwords").bulks(user.passwords().unwrap_or_default());
    describe_permissions(user, reply);
    reply.field("selectors").array(user.selectors().len());
    for selector in user.selectors() {
        reply.map(permissions(selector).len());
        describe_permissions(selector, reply);
    }
}

/// Returns the name and the rules of each kind of permission. Redis has no `databases`, so only a
/// restricted user gets that field.
fn permissions(user: &User) -> Vec<(&'static str, String)> {
    let rules = [user.command_rules(), user.key_rules(), user.channel_rules()];
    let databases = user.database_rule().map(|rule| ("databases", rule));
    ["commands", "keys", "channels"].into_iter().zip(rules).chain(databases).collect()
}

fn describe_permissions(user: &User, reply: &mut Reply<'_>) {
    for (name, rules) in permissions(user) {
        reply.field(name).bulk(rules.as_bytes());
    }
}

fn generate_password(args: Args<'_>) -> Result<String> {
    let bits = args.get(2).map(numbers::integer).transpose()?.unwrap_or(256);
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits));
    let bits = bits.ok_or_else(|| error("ACL GENPASS takes a number of bits from 1 to 4096"))?;
    let mut bytes = vec![0; bits.div_ceil(8)];
    clock::fill_randomly(&mut bytes)
        .map_err(|source| error(format!("cannot read random bytes: {source}")))?;
    Ok(hex::encode(bytes)[..bits.div_ceil(4)].to_owned())
}

fn dry_run(
    users: &Users,
    args: Args<'_>,
    database: Selected<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let name = String::from_utf8_lossy(args.at(2));
    let args = args.rest(3);
    let user = users.get(&name).ok_or_else(|| error(format!("User '{name}' not found")))?;
    let command = table::find_for_client(args.at(0)).ok_or_else(|| {
        error(format!("Command '{}' not found", String::from_utf8_lossy(args.at(0))))
    })?;
    command.check_shape(args)?;
    let action = match user.check(command, args, database) {
        Ok(()) => {
            reply.ok();
            return Ok(());
        }
        Err(Denied::Command(name)) => format!("run the '{name}' command"),
        Err(Denied::Key(key)) => format!("access the '{}' key", key.escape_ascii()),
        Err(Denied::Channel(name)) => format!("access the '{}' channel", name.escape_ascii()),
        Err(Denied::Database(object)) => format!("access database {object}"),
    };
    reply.bulk(format!("This user has no permissions to {action}").as_bytes());
    Ok(())
}

fn load(core: &Core) -> Result<()> {
    let config = core.config();
    if config.aclfile.is_none() {
        return Err(error("This server is not configured to use an ACL file: set aclfile"));
    }
    if auth::allows_anonymous(&config).map_err(error)? && core.is_exposed(&config) {
        return Err(error("this file would let other machines connect without a password"));
    }
    core.users.load_file(&config).map_err(error)?;
    core.users.warn_about_requirepass();
    Ok(())
}

/// Waits until the blocked clients that have lost a permission have withdrawn their commands. Their
/// leader may be another node, which does not know this node's file and would still serve them.
async fn await_blocked_clients(core: Arc<Core>) -> Result<(), String> {
    let version = core.users.version();
    let deadline = Instant::now() + core.job_timeout();
    for store in &core.stores() {
        store.redis().waiters.wake_all();
    }

    let is_unchecked = |client: &Arc<Client>| {
        let activity = client.activity();
        activity.waiter.is_some() && activity.allowed_version < version
    };
    while core.clients.all().iter().any(is_unchecked) {
        if Instant::now() >= deadline {
            return Err(STILL_BLOCKED.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// `ACL LOG [count | RESET]`
pub(crate) fn log(log: &mut VecDeque<Denial>, args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    if args.is(2, "reset") {
        log.clear();
        reply.ok();
        return Ok(());
    }

    let count = args.get(2).map(numbers::integer).transpose()?.unwrap_or(10);
    let count = usize::try_from(count).unwrap_or(0).min(log.len());
    reply.array(count);
    for denial in log.iter().take(count) {
        reply.map(7);
        reply.field("count").count(denial.count);

        reply.field("reason").bulk(denial.reason.as_bytes());
        reply.field("context").bulk(b"toplevel");
        reply.field("object").bulk(&denial.object);
        reply.field("username").bulk(&denial.user);

        let age = Duration::from_millis(clock::now_ms().saturating_sub(denial.time_ms));
        reply.field("age-seconds").double(age.as_secs_f64());
        reply.field("client-info").bulk(denial.client.as_bytes());
    }
    Ok(())
}
