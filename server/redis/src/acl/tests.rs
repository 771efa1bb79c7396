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

/// Returns the edits of a request, unless it is refused. The first word of `line` is ignored.
fn edit(table: &mut UserTable, opcode: u16, line: &str) -> Option<String> {
    let mut output = Vec::new();
    let reply = &mut Reply::new(&mut output, Protocol::Resp2);
    with_args(line, |args| table.edit(7, opcode, args, reply)).ok()
}

fn encoded(table: &UserTable) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.encode(&mut bytes);
    bytes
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
        let result =
            with_args(line, |args| user.check(find(args.at(0)).unwrap(), args, Selected::FIRST));
        assert_eq!(result.is_ok(), is_allowed, "{rules}: {line}: {result:?}");
    }
}

#[test]
fn a_number_belongs_to_the_default_database_and_a_name_grants_all_its_numbers() {
    for (rule, name, allowed, denied) in [
        ("db=0", "default", "get a,publish a b,select default", "select orders,psync ? -1,monitor"),
        ("db=0", "orders", "select default,ping", "get a,select 0,subscribe a,function list"),
        ("db=default", "default", "flushall,swapdb 0 9,sync", "slowlog get,database drop orders"),
        ("resetdbs", "default", "subscribe a,pubsub channels", "get a,select 0,replicaof no one"),
        ("db=Orders", "orders", "select Orders", "get a"),
        ("db=orders", "orders", "move a 3,flushall,monitor,database drop orders", "select default"),
        ("db=orders", "default", "select orders,cluster slots", "client tracking on,select 1"),
        ("db=orders", "default", "database list", "publish a b,cluster addslots 1,debug digest"),
    ] {
        let user = user(&format!("~* &* +@all {rule}")).unwrap();
        let selected = Selected::new(name, 0);
        let check =
            |line| with_args(line, |args| user.check(find(args.at(0)).unwrap(), args, selected));
        for line in allowed.split(',') {
            assert_eq!(check(line), Ok(()), "{rule} in {name}: {line}");
        }
        for line in denied.split(',') {
            assert!(matches!(check(line), Err(Denied::Database(_))), "{rule} in {name}: {line}");
        }
    }
}

#[test]
fn a_subscription_pattern_must_be_granted_literally() {
    let user = user("&news.?").unwrap();
    let may_use =
        |channel: &[u8], is_pattern| user.may_use_channel(Selected::FIRST, channel, is_pattern);
    assert!(may_use(b"news.1", false) && may_use(b"news.?", true));
    assert!(!may_use(b"sport", false) && !may_use(b"news.*", true));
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
    let mut table = UserTable::default();
    let mut set = |line: &str| edit(&mut table, OPCODE_SET_USER, line).is_some();
    assert!(set("- alice on nopass ~a* %R~b &c +@read -get +config|get"));
    assert!(set("- default -flushall"));
    assert!(!set("- alice off bogus"));
    let patterns: String = (0..300).map(|number| format!(" ~{number:01000}")).collect();
    assert!(!set(&format!("- alice{patterns}")));

    let bytes = encoded(&table);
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
fn a_change_logs_and_parses_only_the_users_that_it_concerns() {
    let mut table = UserTable::default();
    for name in ["a", "b", "c", "e"] {
        edit(&mut table, OPCODE_SET_USER, &format!("- {name} on")).unwrap();
    }
    let before = table.clone();

    let mut edits = edit(&mut table, OPCODE_DELETE_USERS, "- a a x").unwrap();
    edits += &edit(&mut table, OPCODE_SET_USER, "- c off").unwrap();
    edits += &edit(&mut table, OPCODE_SET_USER, "- d").unwrap();
    edits += &edit(&mut table, OPCODE_SET_SETTINGS, "- timeout 5").unwrap();
    edits += &edit(&mut table, OPCODE_UNSET_SETTINGS, "- timeout").unwrap();
    let expected = "del a\n7 c off resetchannels -@all\n7 d off resetchannels -@all\n\
                    set timeout 7 5\nunset timeout\n";
    assert_eq!(edits, expected);

    let mut replica = before.clone();
    replica.apply_edits(edits.as_bytes()).unwrap();
    assert_eq!(encoded(&replica), encoded(&table));

    let follower = before.decode_similar(&encoded(&table)).unwrap().0;
    assert_eq!(encoded(&follower), encoded(&table));
    for name in ["b", "e"] {
        assert!(std::sync::Arc::ptr_eq(before.get(name).unwrap(), follower.get(name).unwrap()));
    }
}

#[test]
fn a_full_table_takes_every_revocation() {
    let hash = hash_password(b"tide");
    let line = |number| {
        format!(
            "7 v-kubernetes-orders-{number:020}-1767225600 on #{hash} ~tenant:{number}:* \
             resetchannels &tenant:{number}:* -@all +@read +@write +@connection -@dangerous\n"
        )
    };
    let mut table = UserTable::default();
    table.apply_edits((0..10_000).map(line).collect::<String>().as_bytes()).unwrap();
    let mut set = |line: &str| edit(&mut table, OPCODE_SET_USER, line).is_some();
    assert!(set(&format!("- ann on #{hash} ~* &* +@all (+get)")));
    assert!(set("- bob on nopass ~* &* +@all"));

    // Adds rules of ever smaller sizes to new or existing users, until no byte is left.
    let mut serial = 0;
    let mut fill = |set: &mut dyn FnMut(&str) -> bool, start: &dyn Fn(usize) -> String, prefix| {
        for (count, width) in [(200, 1000), (10, 1000), (1, 100), (1, 5)] {
            loop {
                serial += 1;
                let rules = (0..count).map(|n| format!(" {prefix}{:0width$}", serial * 200 + n));
                if !set(&format!("- {}{}", start(serial), rules.collect::<String>())) {
                    break;
                }
            }
        }
    };
    let old = |number| format!("v-kubernetes-orders-{number:020}-1767225600");
    fill(&mut set, &|serial| format!("new{serial}"), "~");
    fill(&mut set, &old, "~");
    assert!(!set("- carl off") && !set("- ann ~another-pattern"));
    assert!(set("- ann resetkeys ~a-longer-but-narrower-pattern:*"));

    fill(&mut set, &|serial| old(serial) + " -keys", "~");
    for rules in
        ["ann -flushall -@dangerous", "ann db=1,2", &format!("bob #{hash}"), "default -keys"]
    {
        assert!(set(&format!("- {rules}")), "{rules}");
    }

    fill(&mut set, &old, "-get|");
    let resets = "off resetchannels resetdbs resetkeys clearselectors -@all resetpass reset";
    for rule in resets.split(' ') {
        assert!(set(&format!("- bob {rule}")) && set(&format!("- default {rule}")), "{rule}");
    }
    assert!(set(&format!("- ann !{hash} off")));
    assert!(edit(&mut table, OPCODE_SET_SETTINGS, &format!("- requirepass #{hash}")).is_some());
    assert!(edit(&mut table, OPCODE_DELETE_USERS, "- ann").is_some());
}

#[test]
fn the_error_for_a_long_rule_names_the_limit() {
    assert!(user(&"~".repeat(1024)).is_ok());
    assert!(user(&"~".repeat(1025)).unwrap_err().to_string().ends_with("exceed 1024 bytes"));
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
        let mut table = UserTable::decode(before).unwrap().0;
        table.edit(7, opcode, args.args(), reply).unwrap();
        encoded(&table)
    };
    let text = |bytes: &[u8]| String::from_utf8(bytes[4..].to_vec()).unwrap();
    let hash = format!("#{}", hash_password(b"tide"));

    let bytes = edit(&[], OPCODE_SET_USER, &["default", &format!("#{}", hash_password(b"old"))]);
    let bytes = edit(&bytes, OPCODE_SET_SETTINGS, &["save", "a %0A\n\r", "requirepass", &hash]);
    let save = "set save 7 a %250A%0A\r\n";
    let expected = format!("0 default on {hash} ~* &* +@all\nset requirepass 7 {hash}\n{save}");
    assert_eq!(text(&bytes), expected);
    assert_eq!(UserTable::decode(&bytes).unwrap().0.settings()["save"].value, "a %0A\n\r");
    let usage = UserTable::decode(&bytes).unwrap().0.usage();
    assert!(usage.contains(&("setting-bytes", 11, 64 << 10)), "{usage:?}");

    let open = format!("0 default on nopass ~* &* +@all\n{save}");
    assert_eq!(text(&edit(&bytes, OPCODE_SET_USER, &["default", "nopass"])), open);
    assert_eq!(text(&edit(&bytes, OPCODE_UNSET_SETTINGS, &["requirepass"])), open);
}
