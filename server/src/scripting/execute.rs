//! Executes one request within a trial: its scripts, the commands that they call, and the other
//! commands of its transaction.

use strandline_redis::acl::User;
use strandline_redis::commands::{Command, table};
use strandline_redis::error::{CommandError, Failure, Result};
use strandline_redis::resp::{Args, Reply, parse_integer};
use strandline_redis::session::{OwnedArgs, Trial};
use strandline_scripting::{Error, Host, Interpreter, Script};

use super::{Request, Scripts};
use crate::connection::admission;
use crate::runtime::server::Server;

const SCRIPT_HELP: [&str; 5] = [
    "SCRIPT <subcommand> [<arg> ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]: say which scripts are in this node's cache.",
    "FLUSH [ASYNC|SYNC]: empty this node's cache.",
    "KILL: stop the script that is running on this node, and discard its writes.",
    "LOAD <script>: compile a script and add it to this node's cache.",
];

fn error(text: impl Into<String>) -> Failure {
    CommandError::Other(text.into().into()).into()
}

/// Writes an error as the reply of one command, unless it must roll back the whole request.
fn reply_with_error(result: Result, reply: &mut Reply<'_>) -> Result {
    match result {
        Err(Failure::Refused(error)) if !error.aborts_request() => {
            reply.error(&error.to_string());
            Ok(())
        }
        result => result,
    }
}

/// Executes a request and writes its reply.
///
/// # Errors
///
/// If a script was aborted or the request exceeded a budget. The caller must roll it back.
pub(super) fn request(
    server: &Server,
    interpreter: &mut Interpreter,
    request: &Request,
    trial: &mut Trial<'_, '_, '_>,
    reply: &mut Reply<'_>,
) -> Result {
    if request.is_transaction {
        reply.array(request.commands.len());
    }
    for (database, args) in &request.commands {
        let (mut database, args) = (*database, args.args());
        let command = table::find(args.at(0)).expect("the connection found the command");
        if command.name == "script" {
            reply_with_error(script(&server.scripts, Some(&mut *interpreter), args, reply), reply)?;
        } else if command.is_scripting() {
            let (user, is_read_only) = (request.user.as_deref(), command.name.ends_with("_ro"));
            let host = Commands { server, trial, database, user, is_read_only, failure: None };
            eval(interpreter, host, command, args, reply)?;
        } else {
            reply_with_error(trial.execute(&mut database, command, args, reply), reply)?;
        }
    }
    Ok(())
}

/// `EVAL script numkeys [key ...] [argument ...]` and its variants.
fn eval(
    interpreter: &mut Interpreter,
    mut host: Commands<'_, '_, '_, '_>,
    command: &Command,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let scripts = &host.server.scripts;
    let found = count_keys(args).and_then(|count| match command.name.starts_with("evalsha") {
        true => (scripts.cache().get(args.at(1)).map(|script| (script, count)))
            .ok_or_else(|| error("NOSCRIPT No matching script. Please use EVAL.")),
        false => Ok((load(scripts, interpreter, args.at(1))?, count)),
    });
    let (script, count) = match found {
        Ok(found) => found,
        Err(failure) => return reply_with_error(Err(failure), reply),
    };
    let refusal = admission::write_refused(host.server.admission_flags());
    if let Some(text) = refusal.filter(|_| script.declares_writes()) {
        return reply_with_error(Err(error(text)), reply);
    }
    host.is_read_only |= script.is_read_only();
    let values: Vec<&[u8]> = args.from(3).collect();
    let (keys, arguments) = values.split_at(count);
    let switch = interpreter.kill_switch();
    match scripts
        .while_running(switch, || interpreter.run(&script, keys, arguments, &mut host, reply))
    {
        Ok(()) => Ok(()),
        Err(Error::Aborted(text)) => Err(host.failure.unwrap_or_else(|| error(text))),
        Err(other) => reply_with_error(Err(error(other.to_string())), reply),
    }
}

fn count_keys(args: Args<'_>) -> Result<usize> {
    let count = parse_integer(args.at(2))
        .ok_or_else(|| error("ERR value is not an integer or out of range"))?;
    match usize::try_from(count) {
        Ok(count) if count <= args.len() - 3 => Ok(count),
        Ok(_) => Err(error("ERR Number of keys can't be greater than number of args")),
        Err(_) => Err(error("ERR Number of keys can't be negative")),
    }
}

/// Compiles a script and adds it to the cache.
fn load(scripts: &Scripts, interpreter: &mut Interpreter, source: &[u8]) -> Result<Script> {
    let script =
        Script::parse(source).and_then(|script| interpreter.check(&script).map(|()| script));
    let script = script.map_err(|invalid| error(invalid.to_string()))?;
    scripts.cache().insert(&script);
    Ok(script)
}

/// `SCRIPT subcommand ...`. Only `LOAD` needs the `interpreter`.
pub(super) fn script(
    scripts: &Scripts,
    interpreter: Option<&mut Interpreter>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let name = args.at(1);
    let name = String::from_utf8_lossy(&name[..name.len().min(128)]).to_lowercase();
    match (name.as_str(), args.len(), interpreter) {
        ("load", 3, Some(interpreter)) => {
            reply.bulk(load(scripts, interpreter, args.at(2))?.sha().as_bytes());
        }
        ("exists", 3.., _) => {
            reply.array(args.len() - 2);
            args.from(2).for_each(|sha| reply.integer(scripts.cache().get(sha).is_some().into()));
        }
        ("flush", len, _) => {
            if len > 3 || len == 3 && !args.is(2, "sync") && !args.is(2, "async") {
                return Err(error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            *scripts.cache() = Default::default();
            reply.ok();
        }
        ("kill", 2, _) if scripts.kill() => reply.ok(),
        ("kill", 2, _) => return Err(error("NOTBUSY No scripts in execution right now.")),
        ("help", 2, _) => {
            reply.array(SCRIPT_HELP.len());
            SCRIPT_HELP.iter().for_each(|line| reply.simple(line));
        }
        ("load" | "exists" | "kill" | "help", ..) => {
            return Err(CommandError::Arity(format!("script|{name}")).into());
        }
        ("debug", ..) => return Err(error("ERR the Lua debugger is not supported")),
        _ => return Err(error(format!("ERR unknown subcommand '{name}'. Try SCRIPT HELP."))),
    }
    Ok(())
}

/// Executes the commands that one script calls.
struct Commands<'s, 't, 'a, 'c> {
    server: &'s Server,
    trial: &'s mut Trial<'t, 'a, 'c>,
    /// `SELECT` in a script does not affect its client.
    database: usize,
    user: Option<&'s User>,
    is_read_only: bool,
    /// The reason why a command aborted the script.
    failure: Option<Failure>,
}

impl Commands<'_, '_, '_, '_> {
    fn execute(&mut self, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        let command = table::find(args.at(0))
            .ok_or_else(|| error("ERR Unknown Redis command called from script"))?;
        if !command.takes(args.len()) {
            return Err(error("ERR Wrong number of args calling Redis command from script"));
        }
        if command.flags.contains(&"noscript") {
            return Err(error("ERR This Redis command is not allowed from script"));
        }
        if let Some(user) = self.user {
            user.check(command, args).map_err(CommandError::from)?;
        }
        if self.is_read_only && command.is_write() {
            return Err(error("ERR Write commands are not allowed from read-only scripts."));
        }
        let flags = self.server.admission_flags();
        if let Some(text) = admission::refused_now(command, flags) {
            return Err(error(text));
        }
        self.trial.execute(&mut self.database, command, args, reply)
    }
}

impl Host for Commands<'_, '_, '_, '_> {
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String> {
        let args = OwnedArgs::new(command.iter().map(Vec::as_slice));
        reply_with_error(self.execute(args.args(), reply), reply).map_err(|failure| {
            self.failure = Some(failure);
            "ERR a command aborted the script".to_owned()
        })
    }

    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool> {
        let args = OwnedArgs::new(command.iter().map(Vec::as_slice));
        let command = table::find(&command[0]).filter(|found| found.takes(command.len()))?;
        Some(self.user.is_none_or(|user| user.check(command, args.args()).is_ok()))
    }
}
