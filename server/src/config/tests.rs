use std::fmt::Write;

use super::*;

fn parse(text: &str) -> Result<Config> {
    let mut config = Config::default();
    config.apply_file(Path::new("test.conf"), text)?;
    config.validate()?;
    Ok(config)
}

fn environment(pairs: &[(&str, &str)]) -> impl Iterator<Item = (String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
}

#[test]
fn defaults_are_normalized_and_names_are_unique() {
    for setting in settings() {
        assert_eq!(setting.kind.normalize(setting.default).as_deref(), Ok(setting.default));
    }
    assert_eq!(Config::default().texts.len(), settings().count());
}

/// A field that is too narrow for its kind would let `CONFIG SET` panic the server.
#[test]
fn every_accepted_value_fits_the_type_of_its_field() {
    let mut config = Config::default();
    for setting in settings().filter(|one| matches!(one.effect, Effect::Live | Effect::Startup)) {
        let values = match setting.kind {
            Kind::Number(min, max) => vec![min.to_string(), max.to_string()],
            Kind::Bytes | Kind::BytesOrPercent => vec![i64::MAX.to_string()],
            Kind::Choice(words) => words.iter().map(ToString::to_string).collect(),
            _ => Vec::new(),
        };
        for value in values {
            config.set(setting.name, &value, Origin::Command).unwrap();
        }
    }
}

#[test]
fn later_sources_override_earlier_ones() {
    let mut config = parse("listen = \"127.0.0.1:7000\"\nmaxclients = 5\n").unwrap();
    config.apply_environment(environment(&[("STRANDLINE_MAXCLIENTS", "6")])).unwrap();
    config.set("port", "7001", Origin::Flag("port")).unwrap();
    assert_eq!((config.port, &config.texts["port"].1), (7001, &Origin::Flag("port")));
    assert_eq!(config.texts["bind"].1.to_string(), "test.conf line 1");
    assert_eq!(config.get("maxclients"), "6");
    let origin = config.texts["maxclients"].1.to_string();
    assert_eq!(origin, "environment variable STRANDLINE_MAXCLIENTS");
}

#[test]
fn an_empty_list_of_nodes_is_refused() {
    let error = Config::default().set("join", "", Origin::Flag("join")).unwrap_err();
    assert!(error.to_string().contains("must list the nodes"), "{error}");
}

#[test]
fn an_empty_flag_or_variable_turns_no_protection_off() {
    let file = || parse("replicaof db 1\nlogfile log\ntls-ca-cert-file ca").unwrap();
    let variable = || Origin::Environment("STRANDLINE_NAME".into());
    for name in PROTECTIVE.into_iter().chain(["tls-ca-cert-file"]) {
        for origin in [Origin::Flag(name), variable()] {
            let error = file().set(name, "", origin).unwrap_err().to_string();
            assert!(error.contains("it is empty"), "{error}");
        }
    }
    assert!(file().set("replicaof", "", variable()).is_err());
    assert!(file().set("requirepass", "cr\u{fffd}me", variable()).is_err());

    file().set("logfile", "", Origin::Flag("logfile")).unwrap();
    file().set("zone", "", variable()).unwrap();
    parse("requirepass ''").unwrap();
}

#[test]
fn an_error_names_its_cause_but_no_password() {
    for (text, expected) in [
        ("user app on hunter2 ~* +@all", "rule 2 after the name"),
        ("user app on -hunter2", "rule 2 after the name"),
        ("user app on >hunter2\u{a0}~*", "no-break space"),
        ("user app on >hunter2 allkeys\x1b[0m", "escape character"),
        ("requirepass\u{a0}hunter2", "no-break space"),
        ("requirepass\u{a0}= 'hunter2'", "no-break space"),
        ("port 1\u{200b}", "U+200B"),
        ("port 1\nrequirepass=hunter2", "line 2: a line must have the form"),
        ("port 1\nrequirepass:hunter2 x", "no setting requirepass..."),
        ("port 1\nhunter2", "line 2: a line must have the form"),
        ("dir = 1_000", "needs quotes"),
        ("dir = '~/data'", "only a shell expands ~"),
        ("backup-to s3:/bucket", "write s3://BUCKET"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_password_in_toml_is_kept_as_typed() {
    for typed in ["1_000", "+7", "0x10", "1.10", "1_0.5", "true"] {
        assert_eq!(parse(&format!("requirepass = {typed}")).unwrap().get("requirepass"), typed);
    }
    assert_eq!(parse("timeout = 1_000").unwrap().timeout, 1000);
}

#[test]
fn errors_name_the_line_and_the_alternative() {
    for (text, expected) in [
        ("maxclients = 5\nmaxclient = 6\n", "line 2: there is no setting maxclient"),
        ("port = 70000", "line 1: port cannot be '70000'"),
        ("\nport = ", "line 2: "),
        ("port 6379\nappendfsync sometimes\n", "line 2: appendfsync cannot be"),
        ("[server]\nport = 1", "line 1: server is a section"),
        ("leases yes\nelection-ms 1500", "line 2: election-ms cannot be '1500': it must be 150"),
        ("maxmemory-policy allkeys-lru\nmaxmemory 1gb", "time to live"),
        ("maxmemory-policy lru", "line 1: maxmemory-policy cannot be"),
        ("rename-command FLUSHALL hunter2 x", "'(redacted)': a command and one word"),
        ("rename-command FLUSHALL GET", "the new name is in use"),
        ("rename-command FLUSHAL \"\"", "no such command"),
        ("rename-command AUTH \"\"", "cannot be disabled"),
        ("client-output-buffer-limit pubsub 1gb 0", "two sizes and seconds"),
        ("rename-command CONFIG|SET \"\"", "only a whole command"),
        ("tls-protocols \"TLSv1 TLSv1.1\"", "include TLSv1.2 or TLSv1.3"),
        ("tls-protocols \"TLSv1.2 TLS1.3\"", "must be versions of TLS"),
        ("tls-port 1\ntls-key-file-pass hunter2", "cannot be '': not supported"),
        ("user alice on \">a nopass\"", "cannot contain a space"),
        (
            "user alice on\nuser alice off",
            "line 2: user cannot be '(redacted)': user alice is defined",
        ),
        ("user alice on >hunter2 +nothing", "user cannot be '(redacted)': rule 3 after the name"),
        ("user-rate-limits app", "line 1: user-rate-limits cannot be 'app': expected NAME="),
        ("maxmemory 1mb", "at least 16mb"),
        ("maxmemory 100mb\ncache-bytes 1gb", "raise maxmemory"),
        ("join a:1\ncluster-tls-stage dial", "set cluster-tls-cert too"),
        ("witness yes", "only to a node of a cluster"),
        ("join a:1\nmin-replicas-to-write 1", "line 2: min-replicas-to-write"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    parse("leases yes").unwrap();
    parse("election-ms 1500").unwrap();
}

#[test]
fn all_bad_lines_are_reported_at_once() {
    let text = "prot 1\nport 1\ndir \"a\nloadmodule a.so\ntimeout x\n";
    let Err(ConfigError::Several(errors)) = parse(text) else { panic!("expected several errors") };
    let lines = errors.iter().map(|error| error.to_string()[.."test.conf line 1".len()].to_owned());
    assert!(lines.eq([1, 3, 4, 5].map(|line| format!("test.conf line {line}"))), "{errors:?}");

    let many = parse(&"prot 1\n".repeat(2 * ERRORS_MAX));
    assert!(matches!(many, Err(ConfigError::Several(errors)) if errors.len() == ERRORS_MAX));
}

#[test]
fn lines_that_redis_and_valkey_write_are_accepted() {
    let text = "array-slice-size 4096\nhide-user-data-from-log yes\nprimaryauth tide\n\
        commandlog-execution-slower-than 7\nlatency-tracking-info-percentiles 50 99 99.9\n\
        client-output-buffer-limit normal 0 0 0\nclient-output-buffer-limit pubsub 32mb 8mb 60\n\
        client-output-buffer-limit replica 1gb 64mb 60\nrename-command MIGRATE \"\"\n\
        log-format legacy\ncluster-announce-client-tls-port 0\ntls-auto-reload-interval 0\n\
        proto-max-bulk-len 512mb\ntls-protocols \"TLSv1.1 tlsv1.2\"\n\
        user default on nopass sanitize-payload ~* &* alldbs +@all\n\
        user app on >ebb resetchannels db=1,2 -@all +@read -module +psync +function|list\n";
    let config = parse(text).unwrap();
    assert_eq!((config.get("slowlog-log-slower-than"), config.get("masterauth")), ("7", "tide"));
    assert!(config.read_users().unwrap().keys().eq(["app", "default"]));
    assert!(config.all().all(|(_, value, _)| !value.contains("ebb")));
}

#[test]
fn an_unsupported_setting_is_refused_only_if_redis_would_use_it() {
    for (line, other) in [
        ("maxmemory-policy volatile-lru", "maxmemory 1gb"),
        ("maxmemory-policy ALLKEYS-LFU", "maxmemory 1gb"),
        ("tls-cluster yes", "cluster-enabled yes"),
        ("cluster-preferred-endpoint-type hostname", "join a:1"),
        ("tls-ciphers DEFAULT", "tls-port 1"),
        ("unixsocketgroup wheel", "unixsocket a"),
    ] {
        let (name, _) = line.split_once(' ').unwrap();
        assert_eq!(parse(line).unwrap().without_effect(), [name]);
        for text in [format!("{line}\n{other}"), format!("{other}\n{line}")] {
            let error = parse(&text).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains("not supported"), "{error}");
        }
    }

    parse("maxmemory 1gb\nmaxmemory-policy allkeys-lru\nmaxmemory 0").unwrap();
    parse("list-max-ziplist-entries 512\nlua-replicate-commands yes\nhz 1000").unwrap();
}

#[test]
fn a_primary_is_a_host_and_a_port_under_either_name() {
    let config = parse("slaveof db1  6379\nmasterauth tide\nslave-read-only yes\n").unwrap();
    assert_eq!((config.get("replicaof"), config.get("masterauth")), ("db1 6379", "tide"));
    assert_eq!(parse("replicaof = [\"db2\", 7000]").unwrap().get("replicaof"), "db2 7000");
    assert_eq!(parse("replicaof NO ONE").unwrap().get("replicaof"), "");
    assert_eq!(parse("min-slaves-to-write 2").unwrap().min_replicas_to_write, 2);
    for text in ["replicaof db1", "replicaof db1 70000", "slaveof a b c", "replica-read-only no"] {
        assert!(parse(text).is_err(), "{text}");
    }
    assert!(is_setting("SlaveOf") && is_setting("masterauth") && !is_setting("get"));
}

#[test]
fn only_the_durability_setting_weakens_durability() {
    let config = parse("appendonly no\nappendfsync everysec\nsave \"\"").unwrap();
    assert_eq!(config.get("durability"), "disk");
    assert_eq!(config.without_effect(), ["appendfsync", "appendonly", "save"]);
    assert!(config.all().any(|(name, value, _)| name == "appendfsync" && value == "always"));
    assert_eq!(parse("durability memory\nappendfsync always").unwrap().get("durability"), "disk");
}

#[test]
fn includes_apply_in_place_and_cycles_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("common.toml");
    let include = format!("include {}", path.display());
    std::fs::write(&path, "port = 1\ntimeout = 2").unwrap();
    let config = parse(&format!("port 5\n{include}\ntimeout 6")).unwrap();
    assert_eq!((config.get("port"), config.get("timeout")), ("1", "6"));
    std::fs::write(&path, &include).unwrap();
    assert!(parse(&include).unwrap_err().to_string().contains("cycle"));
}

#[test]
fn service_variables_of_an_orchestrator_are_ignored() {
    let variables = [
        ("STRANDLINE_PORT", "tcp://10.0.0.1:6379"),
        ("STRANDLINE_PORT_6379_TCP_ADDR", "10.0.0.1"),
        ("STRANDLINE_SERVICE_HOST", "10.0.0.1"),
        ("STRANDLINE_CLIENT_SERVICE_PORT_REDIS", "6379"),
        ("STRANDLINE_TCP_KEEPALIVE", "7"),
    ];
    let config = Config::load(None, environment(&variables)).unwrap();
    assert_eq!((config.get("port"), config.get("tcp-keepalive")), ("6379", "7"));
    assert!(Config::load(None, environment(&[("STRANDLINE_PROT", "1")])).is_err());
}

#[test]
fn variables_of_the_tests_are_not_settings() {
    Config::load(None, environment(&[("STRANDLINE_TEST_REDIS_8", "redis-server")])).unwrap();
    assert!(settings().all(|setting| !setting.name.starts_with("test-")));
}

#[test]
fn percentages_refer_to_the_memory_budget() {
    let config = parse("maxmemory 100m\ncache-bytes 10%\nmaxmemory-clients 1mb").unwrap();
    assert_eq!(config.bytes_of(config.cache_bytes), 10_000_000);
    assert_eq!(config.bytes_of(config.maxmemory_clients), 1 << 20);
    assert_eq!(config.engine_memory(), 84_000_000 - (1 << 20));
}

/// Renders the generated part of `docs/server/reference/configuration.md`.
fn reference() -> std::result::Result<String, fmt::Error> {
    let mut text = String::new();
    for Section { title, settings } in SECTIONS {
        writeln!(text, "\n## {title}\n")?;
        match settings[0].effect {
            Effect::None => {
                assert!(settings.iter().all(|setting| setting.owner == Owner::Cluster));
                writeln!(text, "In a cluster, these belong to the cluster.\n")?;
                for row in settings.chunks(3) {
                    let names: Vec<_> = row.iter().map(|one| format!("`{}`", one.name)).collect();
                    writeln!(text, "{}", names.join(" "))?;
                }
                continue;
            }
            Effect::Unsupported => {
                writeln!(text, "| Setting | Only value | Live | Belongs to | Alternative |")?;
            }
            _ => writeln!(text, "| Setting | Default | Live | Belongs to | Meaning |")?,
        }
        writeln!(text, "|---|---|---|---|---|")?;
        for Setting { name, kind, default, effect, owner, help, .. } in *settings {
            let default = if default.is_empty() { "none".into() } else { format!("`{default}`") };
            let live = if *effect == Effect::Live { "yes " } else { "" };
            let owner = if *owner == Owner::Cluster { "cluster" } else { "node" };
            write!(text, "| `{name}` | {default} | {live}| {owner} | {help}")?;
            if let Kind::Choice(words) = kind
                && *effect != Effect::Unsupported
            {
                write!(text, " One of `{}`.", words.join("`, `"))?;
            }
            writeln!(text, " |")?;
        }
    }
    Ok(text)
}

#[test]
fn the_reference_page_matches_the_table() {
    const MARKER: &str = "<!-- The rest of this page is generated from the settings table. -->\n";
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/server/reference/configuration.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = page.split_once(MARKER).unwrap();
    let expected = format!("{introduction}{MARKER}{}", reference().unwrap());
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(&path, expected).unwrap();
    }
    assert!(page == expected, "the page is out of date: run this test with UPDATE_DOCS=1");
}
