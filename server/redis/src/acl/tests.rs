use super::*;
use crate::commands::table::find;
use crate::resp::{Protocol, Reply};
use crate::tests::fixture::with_args;

fn user(rules: &str) -> Result<User, RuleError> {
    let mut user = User::new("alice", 0);
    for rule in rules.split(' ') {
        user.apply(&normalize_rule(rule.as_bytes())?)?;
    }
    Ok(user)
}

#[test]
fn commands_and_keys_are_checked() {
    for (rules, line, is_allowed) in [
        ("~*", "get a", false),
        ("on", "auth x", true),
        ("~* +@read", "get a", true),
        ("~* +@read", "set a 1", false),
        ("~* +@all -@write +set", "set a 1", true),
        ("~* +set -@write", "set a 1", false),
        ("+@all -@dangerous", "flushall", false),
        ("+@all -@dangerous", "client setname a", true),
        ("+@all -@dangerous", "client kill id 1", false),
        ("+@all -@admin", "acl whoami", true),
        ("+@all -@admin", "acl setuser alice +@all", false),
        ("+@all -@admin", "follow copy 1 1", false),
        ("+@read ~*", "eval_ro return 0", false),
        ("+@all -@admin", "lastsave", false),
        ("+@all -@admin", "config help", true),
        ("+@all -@admin", "config later", false),
        ("+@all -@blocking", "wait 0 0", false),
        ("+@all -@write", "function flush", false),
        ("+@all db=1", "cluster getkeysinslot 0 1", false),
        ("+config|get", "CONFIG GET port", true),
        ("+config -config|set", "config SET timeout 1", false),
        ("+@all ~app:*", "mset app:1 x app:2 y", true),
        ("+@all ~app:*", "mset app:1 x other y", false),
        ("+@all ~app:*", "get APP:1", false),
        ("+@all %R~*", "del a", false),
        ("+@all %W~*", "set a 1", true),
        ("+@all %W~*", "set a 1 get", false),
        ("+@all %W~*", "incr a", false),
        ("+@all %R~a %W~b", "copy a b", true),
        ("+@all %R~a %W~b", "copy b a", false),
        ("+@all %R~a %W~b", "sunionstore b a a", true),
        ("+@all ~a", "zunion 2 a b", false),
        ("+@all %W~*", "lpop a", false),
        ("+@hash ~*", "hset a f v", true),
        ("+@all ~* -@array -@json -VADD -arset", "hset a f v", true),
        ("+@all %R~a ~b", "rename a b", false),
        ("+@all ~a", "strandline session do 1 1 incr a", true),
        ("+@all ~a", "strandline session do 1 1 incr b", false),
        ("+@all -flushall ~*", "strandline session do 1 1 flushall", false),
    ] {
        let user = user(rules).unwrap();
        let result = with_args(line, |args| user.check(find(args.at(0)).unwrap(), args, 0));
        assert_eq!(result.is_ok(), is_allowed, "{rules}: {line}: {result:?}");
    }
}

#[test]
fn a_subscription_pattern_must_be_granted_literally() {
    let user = user("&news.?").unwrap();
    assert!(user.may_use_channel(b"news.1", false) && user.may_use_channel(b"news.?", true));
    assert!(!user.may_use_channel(b"sport", false) && !user.may_use_channel(b"news.*", true));
}

#[test]
fn passwords_are_added_removed_and_never_kept_in_clear() {
    let alice = user("on >one >two >three <two").unwrap();
    assert!(alice.accepts(b"one") && alice.accepts(b"three") && !alice.accepts(b"two"));
    assert!(!alice.to_string().contains("three"));
    assert!(!user(">one").unwrap().accepts(b"one"), "the user is off");
    assert!(!user("on").unwrap().accepts(b"") && user("on nopass").unwrap().accepts(b"any"));
    assert!(!user("on <secret").unwrap_err().to_string().contains("secret"));
}

#[test]
fn invalid_rules_are_rejected() {
    for rule in
        ["bogus", "+nosuch", "+@nosuch", "+get|", "#abc", "%X~a", "%R", "(+get", "(on)", "é", ""]
    {
        assert!(user(rule).is_err(), "{rule}");
    }
    assert!(normalize_rule(b"~a b").is_err() && normalize_name(b"a\nb").is_err());
}

#[test]
fn the_table_round_trips_and_invalid_changes_fail() {
    let mut bytes = Vec::new();
    let mut set = |line: &str| {
        let mut output = Vec::new();
        let reply = &mut Reply::new(&mut output, Protocol::Resp2);
        let edited =
            with_args(line, |args| UserTable::edit(&bytes, 7, OPCODE_SET_USER, args, reply));
        edited.map(|after| bytes = after).is_ok()
    };
    assert!(set("- alice on nopass ~a* %R~b &c +@read -get +config|get"));
    assert!(set("- default -flushall"));
    assert!(!set("- alice off bogus"));
    let patterns: String = (0..300).map(|number| format!(" ~{number:01000}")).collect();
    assert!(!set(&format!("- alice{patterns}")));

    let text = "7 alice on nopass ~a* %R~b resetchannels &c -@all +@read -get +config|get\n\
                0 default on nopass ~* &* +@all -flushall\n";
    assert_eq!(bytes, [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat());
    let (decoded, rest) = UserTable::decode(&bytes).unwrap();
    let alice = user("on nopass ~a* %R~b &c +@read -get +config|get").unwrap();
    assert!(rest.is_empty() && decoded.names().eq(["alice", "default"]));
    assert_eq!(decoded.get("alice").unwrap().to_string(), alice.to_string());
    assert!(UserTable::decode(&bytes[..bytes.len() - 1]).is_err());
}

#[test]
fn later_rules_supersede_earlier_ones() {
    let [one, two] = ["one", "two"].map(|password| hash_password(password.as_bytes()));
    for (rules, expected) in [
        ("+get +set -get", "off resetchannels -@all +set -get".to_owned()),
        ("%R~a ~b %W~a ~b", "off ~a ~b resetchannels -@all".into()),
        ("&a &b &a", "off resetchannels &a &b -@all".into()),
        ("&a &* &b", "off &* -@all".into()),
        (">one >two >one <one >one", format!("off #{two} #{one} resetchannels -@all")),
        (">one nopass >one >two resetpass >two", format!("off #{two} resetchannels -@all")),
    ] {
        let mut at_once = User::new("alice", 0);
        at_once.apply_all(normalize_rules(rules.split(' ').map(str::as_bytes)).unwrap()).unwrap();
        assert_eq!(at_once.to_string(), expected, "{rules}");
        assert_eq!(user(rules).unwrap(), at_once, "{rules}");
    }
}

/// If each rule searched the earlier ones, this would take many minutes.
#[test]
#[ignore = "slow"]
fn a_user_can_have_very_many_rules() {
    const COUNT: usize = 100_000;
    let rules = |n| [format!("~{n}"), format!("&{n}"), format!("+get|{n}"), format!("#{n:064}")];
    let mut user = User::new("alice", 0);
    user.apply_all((0..COUNT).flat_map(rules)).unwrap();

    let passwords = user.passwords().unwrap().len();
    assert_eq!([user.keys.len(), user.channels.len(), user.commands.len(), passwords], [COUNT; 4]);
}

#[test]
fn settings_round_trip_and_requirepass_is_the_password_of_default() {
    let edit = |before: &[u8], opcode, words: &[&str]| {
        let args = crate::clients::OwnedArgs::new([""].iter().chain(words).map(|it| it.as_bytes()));
        let mut output = Vec::new();
        let reply = &mut Reply::new(&mut output, Protocol::Resp2);
        UserTable::edit(before, 7, opcode, args.args(), reply).unwrap()
    };
    let text = |bytes: &[u8]| String::from_utf8(bytes[4..].to_vec()).unwrap();
    let hash = format!("#{}", hash_password(b"tide"));

    let bytes = edit(&[], OPCODE_SET_USER, &["default", &format!("#{}", hash_password(b"old"))]);
    let bytes = edit(&bytes, OPCODE_SET_SETTINGS, &["save", "a %0A\n\r", "requirepass", &hash]);
    let save = "set save 7 a %250A%0A\r\n";
    let expected = format!("0 default on {hash} ~* &* +@all\nset requirepass 7 {hash}\n{save}");
    assert_eq!(text(&bytes), expected);
    assert_eq!(UserTable::decode(&bytes).unwrap().0.settings()["save"].value, "a %0A\n\r");

    let open = format!("0 default on nopass ~* &* +@all\n{save}");
    assert_eq!(text(&edit(&bytes, OPCODE_SET_USER, &["default", "nopass"])), open);
    assert_eq!(text(&edit(&bytes, OPCODE_UNSET_SETTINGS, &["requirepass"])), open);
}
