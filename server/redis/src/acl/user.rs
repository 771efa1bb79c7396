//! A user, and the rules that change it.

use std::collections::{HashMap, HashSet};
use std::fmt;

use sha2::{Digest, Sha256};

use super::databases::Databases;
use crate::commands::{CATEGORIES, table};
use crate::error::CommandError;

/// The user of connections that have not named another one.
pub const DEFAULT_USER: &str = "default";
/// The maximum length of a name or a rule, in bytes.
const WORD_LEN_MAX: usize = 1024;
/// Commands of Redis 8.8 and Valkey 9.1 that do not exist here. Existing rules name them, and such
/// a rule matches nothing. Any other unknown name is refused, as it is probably a typing error.
#[rustfmt::skip]
const ABSENT_COMMANDS: &[&str] = &[
    "clusterscan", "commandlog", "hotkeys", "increx", "migrate", "pfdebug", "pfselftest",
    "restore-asking", "trimslots", "xcfgset", "xidmprecord", "xnack",
    // Arrays.
    "arcount", "ardel", "ardelrange", "arget", "argetrange", "argrep", "arinfo", "arinsert",
    "arlastitems", "arlen", "armget", "armset", "arnext", "arop", "arring", "arscan", "arseek",
    "arset",
    // Vector sets.
    "vadd", "vcard", "vdim", "vemb", "vgetattr", "vinfo", "vismember", "vlinks", "vrandmember",
    "vrange", "vrem", "vsetattr", "vsim",
];
/// The same for categories, including those of the modules that come with Redis 8.
const ABSENT_CATEGORIES: &[&str] =
    &["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

/// An invalid user name or rule. It never contains a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The name is empty, too long, or not printable text without spaces.
    #[error("Usernames can't be empty, exceed 1024 bytes, or contain spaces or null characters")]
    Name,
    /// A rule is invalid.
    #[error("Error in ACL SETUSER modifier '{rule}': {reason}")]
    Rule {
        /// The rule.
        rule: String,
        /// The description of the error.
        reason: &'static str,
    },
}

impl From<RuleError> for CommandError {
    fn from(error: RuleError) -> Self {
        format!("ERR {error}").into()
    }
}

fn invalid(rule: &str, reason: &'static str) -> RuleError {
    RuleError::Rule { rule: rule.to_owned(), reason }
}

/// Returns the SHA-256 of a password in hexadecimal, which is how Redis stores it.
pub fn hash_password(password: &[u8]) -> String {
    hex::encode(Sha256::digest(password))
}

fn as_word(bytes: &[u8]) -> Option<&str> {
    let word = std::str::from_utf8(bytes).ok()?;
    let has_separator = word.chars().any(|letter| letter.is_whitespace() || letter.is_control());
    ((1..=WORD_LEN_MAX).contains(&word.len()) && !has_separator).then_some(word)
}

/// Validates a user name.
///
/// # Errors
///
/// Returns [`RuleError::Name`].
pub fn normalize_name(name: &[u8]) -> Result<&str, RuleError> {
    as_word(name).ok_or(RuleError::Name)
}

/// Prepares a rule from a client or a file for [`User::apply`]: replaces a password by its hash and
/// checks that a named command or category exists.
///
/// This is separate from applying, because a logged rule must have the same effect on every node,
/// whichever commands its version knows.
///
/// # Errors
///
/// Fails if the rule is not a single word or names an unknown command or category.
pub fn normalize_rule(rule: &[u8]) -> Result<String, RuleError> {
    match rule {
        [b'>', password @ ..] => return Ok(format!("#{}", hash_password(password))),
        [b'<', password @ ..] => return Ok(format!("!{}", hash_password(password))),
        [b'(', inner @ .., b')'] => {
            let words = inner.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
            // This also keeps a password out of the error message.
            let permission = |word: &[u8]| match word {
                [b'(' | b'>' | b'<', ..] | [.., b')'] => Err(invalid("(...)", "Syntax error")),
                word => normalize_rule(word),
            };
            let rules: Vec<_> = words.map(permission).collect::<Result<_, _>>()?;
            return Ok(format!("({})", rules.join(" ")));
        }
        [b'(', ..] => return Err(invalid("(...", "Unmatched parenthesis in acl selector")),
        _ => {}
    }

    if rule.len() > WORD_LEN_MAX {
        return Err(invalid("...", "A rule can't exceed 1024 bytes"));
    }
    let word = as_word(rule).ok_or_else(|| invalid("...", "Syntax error"))?;
    if let Some(target) = word.strip_prefix(['+', '-']).map(str::to_ascii_lowercase) {
        // A rule with the new name of a renamed command would match nothing.
        let exists = |name: &str| {
            table::find(name.as_bytes()).is_some_and(|command| command.name == name)
                || ABSENT_COMMANDS.contains(&name)
        };
        let is_known = match (target.strip_prefix('@'), target.split_once('|')) {
            (Some(category), _) => {
                [&["all"], &CATEGORIES[..], ABSENT_CATEGORIES].concat().contains(&category)
            }
            (None, Some((name, first))) => {
                !first.is_empty() && !first.contains('|') && exists(name)
            }
            (None, None) => exists(&target),
        };
        if !is_known {
            return Err(invalid(word, "Unknown command or category name in ACL"));
        }
    }
    Ok(word.to_owned())
}

/// Like [`normalize_rule`] for a list of words, in which a selector may span several.
///
/// # Errors
///
/// As for [`normalize_rule`].
pub fn normalize_rules<'a>(
    words: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<String>, RuleError> {
    join_selectors(words).iter().map(|rule| normalize_rule(rule)).collect()
}

/// Joins the words from an opening to a closing parenthesis.
fn join_selectors<'a>(words: impl Iterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let mut rules: Vec<Vec<u8>> = Vec::new();
    for word in words {
        match rules.last_mut().filter(|last| last.starts_with(b"(") && !last.ends_with(b")")) {
            Some(selector) => selector.extend([b" ", word].concat()),
            None => rules.push(word.to_vec()),
        }
    }
    rules
}

/// Returns whether a selector may contain this rule.
fn is_permission(rule: &str) -> bool {
    let lower = rule.to_ascii_lowercase();
    rule.starts_with(['+', '-', '~', '%', '&'])
        || lower.starts_with("all")
        || lower.starts_with("db=")
        || ["nocommands", "resetkeys", "resetchannels", "resetdbs"].contains(&&lower[..])
}

/// Like [`Vec::retain`], but visits the last item first.
fn retain_from_end<T>(items: &mut Vec<T>, keep: impl FnMut(&T) -> bool) {
    items.reverse();
    items.retain(keep);
    items.reverse();
}

/// A rule that allows or denies commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommandRule {
    pub(super) allows: bool,
    /// `@category`, `command` or `command|subcommand`, in lower case.
    pub(super) target: String,
}

/// A glob pattern and the access that it grants to matching keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyPattern {
    pub(super) pattern: String,
    pub(super) read: bool,
    pub(super) write: bool,
}

/// A user with its passwords and permissions. Its `Display` form is the list of rules that
/// recreates it.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    name: String,
    /// The log index that created the user, or 0 if it comes from the configuration.
    created: u64,
    is_enabled: bool,
    /// The password hashes, or `None` if any password is accepted.
    passwords: Option<Vec<String>>,
    /// Whether a command is allowed if none of `commands` matches it.
    pub(super) allows_all: bool,
    /// The last matching rule decides.
    pub(super) commands: Vec<CommandRule>,
    pub(super) keys: Vec<KeyPattern>,
    pub(super) channels: Vec<String>,
    /// The databases that the user may access, or `None` for all.
    pub(super) databases: Option<Databases>,
    /// Further sets of permissions. Only their commands, keys, channels and databases are used.
    pub(super) selectors: Vec<User>,
}

impl fmt::Debug for User {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

impl User {
    /// Creates a disabled user without passwords or permissions. `created` distinguishes it from
    /// earlier users with the same name.
    pub fn new(name: &str, created: u64) -> Self {
        Self {
            name: name.to_owned(),
            created,
            is_enabled: false,
            passwords: Some(Vec::new()),
            allows_all: false,
            commands: Vec::new(),
            keys: Vec::new(),
            channels: Vec::new(),
            databases: None,
            selectors: Vec::new(),
        }
    }

    /// Creates the default user, which needs no password and may do everything.
    pub fn unrestricted_default() -> Self {
        let mut user = Self::new(DEFAULT_USER, 0);
        user.apply_all(["on", "nopass", "~*", "&*", "+@all"]).expect("the rules are valid");
        user
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the value given to [`new`](Self::new).
    pub fn created(&self) -> u64 {
        self.created
    }

    /// Returns whether clients can authenticate as this user.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the password hashes, or `None` if the user has the `nopass` flag.
    pub fn passwords(&self) -> Option<&[String]> {
        self.passwords.as_deref()
    }

    /// Returns whether `password` authenticates this user. Only hashes are compared, so the time
    /// taken reveals nothing about a password.
    pub fn accepts(&self, password: &[u8]) -> bool {
        self.is_enabled && self.passwords().is_none_or(|all| all.contains(&hash_password(password)))
    }

    /// Applies one rule from [`normalize_rule`].
    ///
    /// # Errors
    ///
    /// Fails, without a change, if the rule is malformed or removes a password that is not set.
    pub fn apply(&mut self, rule: &str) -> Result<(), RuleError> {
        self.apply_all([rule])
    }

    /// Applies rules in order, in a time that is linear in the size of the rules and of the user.
    ///
    /// # Errors
    ///
    /// As for [`apply`](Self::apply). The rules before the invalid one have been applied.
    pub fn apply_all(
        &mut self,
        rules: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(), RuleError> {
        let mut hashes = self.passwords.iter().flatten().cloned().collect();
        let applied =
            rules.into_iter().try_for_each(|rule| self.append(rule.as_ref(), &mut hashes));
        self.remove_superseded(hashes);
        applied
    }

    /// Removes the entries that [`append`](Self::append) has repeated or overruled.
    fn remove_superseded(&mut self, mut hashes: HashSet<String>) {
        if let Some(passwords) = &mut self.passwords {
            retain_from_end(passwords, |hash| hashes.remove(hash));
        }

        let mut targets = HashSet::new();
        retain_from_end(&mut self.commands, |rule| targets.insert(rule.target.clone()));

        let mut channels = HashSet::new();
        self.channels.retain(|pattern| !channels.contains("*") && channels.insert(pattern.clone()));

        let mut places = HashMap::new();
        for key in std::mem::take(&mut self.keys) {
            let place = *places.entry(key.pattern.clone()).or_insert(self.keys.len());
            match self.keys.get_mut(place) {
                Some(known) => {
                    known.read |= key.read;
                    known.write |= key.write;
                }
                None => self.keys.push(key),
            }
        }
    }

    /// Applies one rule without searching the lists. `hashes` has the passwords that are valid.
    fn append(&mut self, rule: &str, hashes: &mut HashSet<String>) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_str() {
            "on" => self.is_enabled = true,
            "off" => self.is_enabled = false,
            "nopass" => self.passwords = None,
            "resetpass" => self.passwords = Some(Vec::new()),
            "allkeys" => self.add_keys("*", true, true),
            "resetkeys" => self.keys.clear(),
            "allchannels" | "&*" => self.channels = vec!["*".into()],
            "resetchannels" => self.channels.clear(),
            "allcommands" | "+@all" => {
                self.allows_all = true;
                self.commands = Vec::new();
            }
            "nocommands" | "-@all" => {
                self.allows_all = false;
                self.commands = Vec::new();
            }
            "reset" => *self = Self::new(&self.name, self.created),
            "clearselectors" => self.selectors.clear(),
            "alldbs" => self.databases = None,
            "resetdbs" => self.databases = Some(Databases::default()),
            lower if lower.starts_with("db=") => {
                let databases = Databases::parse(&rule["db=".len()..]);
                self.databases = Some(databases.map_err(|reason| invalid(rule, reason))?);
            }
            // Redis and Valkey write these into their files. The feature does not exist here.
            "sanitize-payload" | "skip-sanitize-payload" => {}
            _ => self.append_prefixed(rule, hashes).map_err(|reason| invalid(rule, reason))?,
        }

        if !hashes.is_empty() && self.passwords().is_none_or(<[String]>::is_empty) {
            *hashes = HashSet::new();
        }
        Ok(())
    }

    fn append_prefixed(
        &mut self,
        rule: &str,
        hashes: &mut HashSet<String>,
    ) -> Result<(), &'static str> {
        const SYNTAX: &str = "Syntax error";

        match rule.split_at_checked(1).ok_or(SYNTAX)? {
            (sign @ ("+" | "-"), target) => {
                let target = target.to_ascii_lowercase();
                self.commands.push(CommandRule { allows: sign == "+", target });
            }
            ("(", rest) => {
                let rules = rest.strip_suffix(')').ok_or(SYNTAX)?.split_whitespace();
                let mut selector = Self::new("", 0);
                if !rules.clone().all(is_permission) || selector.apply_all(rules).is_err() {
                    return Err(SYNTAX);
                }
                self.selectors.push(selector);
            }
            ("~", pattern) => self.add_keys(pattern, true, true),
            ("%", rest) => {
                let (access, pattern) = rest.split_once('~').ok_or(SYNTAX)?;
                match access.to_ascii_uppercase().as_str() {
                    "R" => self.add_keys(pattern, true, false),
                    "W" => self.add_keys(pattern, false, true),
                    "RW" | "WR" => self.add_keys(pattern, true, true),
                    _ => return Err(SYNTAX),
                }
            }
            ("&", pattern) => self.channels.push(pattern.to_owned()),
            ("#", hash) => {
                let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
                if hash.len() != 64 || !hash.bytes().all(is_digit) {
                    return Err(
                        "The password hash must be exactly 64 characters and contain only \
                                lowercase hexadecimal characters",
                    );
                }
                if hashes.insert(hash.to_owned()) {
                    self.passwords.get_or_insert_default().push(hash.to_owned());
                }
            }
            ("!", hash) => {
                if !hashes.remove(hash) {
                    return Err(
                        "The password you are trying to remove from the user does not exist",
                    );
                }
            }
            _ => return Err(SYNTAX),
        }
        Ok(())
    }

    fn add_keys(&mut self, pattern: &str, read: bool, write: bool) {
        self.keys.push(KeyPattern { pattern: pattern.to_owned(), read, write });
    }

    /// Returns the selectors. Only their permissions have a meaning.
    pub fn selectors(&self) -> &[User] {
        &self.selectors
    }

    /// Returns the rules for keys, channels, databases and commands.
    fn permissions(&self) -> String {
        let mut rules = vec![self.key_rules()];
        rules.extend((self.channels != ["*"]).then(|| "resetchannels".into()));
        rules.push(self.channel_rules());
        rules.extend(self.database_rule());
        rules.push(self.command_rules());
        rules.retain(|rule| !rule.is_empty());
        rules.join(" ")
    }

    /// Returns the command rules, such as `-@all +get`.
    pub fn command_rules(&self) -> String {
        let sign = |allows| if allows { '+' } else { '-' };
        let rules =
            self.commands.iter().map(|rule| format!(" {}{}", sign(rule.allows), rule.target));
        format!("{}@all{}", sign(self.allows_all), rules.collect::<String>())
    }

    /// Returns the key rules, such as `~a:* %R~b:*`.
    pub fn key_rules(&self) -> String {
        let rules =
            self.keys.iter().map(|KeyPattern { pattern, read, write }| match (read, write) {
                (true, false) => format!("%R~{pattern}"),
                (false, true) => format!("%W~{pattern}"),
                _ => format!("~{pattern}"),
            });
        rules.collect::<Vec<_>>().join(" ")
    }

    /// Returns the rule for databases, such as `db=1,orders`, unless the user may access all.
    pub fn database_rule(&self) -> Option<String> {
        self.databases.as_ref().map(Databases::to_string)
    }

    /// Returns the channel rules, such as `&news.*`.
    pub fn channel_rules(&self) -> String {
        self.channels.iter().map(|pattern| format!("&{pattern}")).collect::<Vec<_>>().join(" ")
    }

    /// Returns one line from which `from_description` rebuilds the user.
    pub fn description(&self) -> String {
        format!("{} {} {self}", self.created(), self.name())
    }

    /// Returns the user that `line` describes, or `None` if it is malformed.
    pub fn from_description(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let created = words.next()?.parse().ok()?;
        let name = words.next()?;
        let mut user = User::new(name, created);
        let rules = join_selectors(words.map(str::as_bytes));
        user.apply_all(rules.iter().map(|rule| String::from_utf8_lossy(rule))).ok()?;
        Some(user)
    }
}

impl fmt::Display for User {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rules = vec![if self.is_enabled { "on" } else { "off" }.to_owned()];
        match self.passwords() {
            None => rules.push("nopass".into()),
            Some(hashes) => rules.extend(hashes.iter().map(|hash| format!("#{hash}"))),
        }
        rules.push(self.permissions());
        rules.extend(self.selectors.iter().map(|selector| format!("({})", selector.permissions())));
        out.write_str(&rules.join(" "))
    }
}
