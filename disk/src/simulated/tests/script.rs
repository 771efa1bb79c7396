//! Runs the scripts in `scripts/`, which describe the model of the disk.
//!
//! The syntax is described in `docs/internals/testing.md`. Each test starts on an empty disk that
//! keeps nothing unsynced in a power cut. A [command](Machine::run) without an arrow must return
//! `ok`.
//!
//! | Notation | Meaning |
//! |---|---|
//! | `ab+c*512+.*8` | the bytes `ab`, then 512 times `c`, then 8 zeros |
//! | `seeds 200 50` | as the first line: run 200 seeds, and require each result over 50 times |
//! | `=> one \| other` | the results that the seeds lead to |
//! | `given command => result` | skip the seeds with another result |

use std::collections::BTreeMap;

use strandline_test_script::{self as script, Test};

use super::*;
use crate::Lock;
use crate::simulated::FileReport;

/// A disk with the open files and the held locks of a script, by name.
struct Machine {
    disk: Arc<SimulatedDisk>,
    /// The disk to return to after a fork.
    original: Arc<SimulatedDisk>,
    queue: Box<dyn WriteQueue>,
    files: BTreeMap<String, Arc<dyn File>>,
    locks: BTreeMap<String, Box<dyn Lock>>,
}

impl Machine {
    fn new(seed: u64) -> Machine {
        let disk = disk(seed, Survival::NOTHING);
        let queue = disk.write_queue().unwrap();
        let original = disk.clone();
        Machine { disk, original, queue, files: BTreeMap::new(), locks: BTreeMap::new() }
    }

    /// Runs a command that returns a value, or else one that [acts](Self::act).
    fn run(&mut self, words: &[&str]) -> Result<String> {
        let Machine { disk, files, queue, .. } = self;
        Ok(match *words {
            ["read", name] => describe(&read(disk, name)?),
            ["read", handle, offset, len] => {
                let mut bytes = vec![b'?'; of(len)];
                let count = files[handle].read_at(&mut bytes, of(offset))?;
                assert!(bytes[count..].iter().all(|byte| *byte == b'?'), "too much was read");
                describe(&bytes[..count])
            }
            ["cached", name] => describe(&disk.visible_content(&path(name)).unwrap()),
            ["durable", name] => describe(&disk.durable_content(&path(name)).unwrap()),
            ["len", handle] => files[handle].len()?.to_string(),
            ["reserve", handle, len] => files[handle].reserve_zeros(of(len))?.to_string(),
            ["is-reserved", handle] => files[handle].has_reserved_blocks().to_string(),
            ["exists", name] => disk.exists(&path(name))?.to_string(),
            ["list"] => disk.list(Path::new(DIR))?.join(" "),
            ["list", dir] => disk.list(Path::new(dir))?.join(" "),
            ["contents"] => {
                let entry = |FileReport { path, .. }| {
                    let name = path.strip_prefix(DIR).unwrap().to_string_lossy().replace('\\', "/");
                    format!("{name}={}", describe(&disk.visible_content(&path).unwrap()))
                };
                disk.files().into_iter().map(entry).collect::<Vec<_>>().join(" ")
            }
            ["used"] => disk.used().to_string(),
            ["faults"] => disk.counters().faults.to_string(),
            ["restart"] => format!("{:?}", disk.restart()),
            ["finish", id] => disk.complete_id(of(id)).to_string(),
            ["submit", id, handle, offset, bytes] => {
                match queue.submit(write_of(of(id), &files[handle], of(offset), &parse(bytes))) {
                    Submitted::Done(result) => result.map(|()| "ok".into())?,
                    Submitted::Queued => "queued".into(),
                }
            }
            ["complete"] => {
                let ended = queue.complete().into_iter();
                let ended = ended.map(|one| (one.id, one.result.map_or("failed", |()| "ok")));
                ended.map(|(id, result)| format!("{id} {result}")).collect::<Vec<_>>().join(", ")
            }
            _ => self.act(words).map(|()| "ok".into())?,
        })
    }

    fn act(&mut self, words: &[&str]) -> Result<()> {
        let Machine { disk, original, files, locks, .. } = self;
        match *words {
            // Files. The handle has the name of its file, unless it is given another.
            ["file", name, bytes] => {
                files.insert(name.into(), durable_file(disk, name, &parse(bytes)));
            }
            ["log", name, len] => drop(files.insert(name.into(), durable_log(disk, name, of(len)))),
            ["open", name, mode] => self.act(&["open", name, mode, "as", name])?,
            ["open", name, mode, "as", handle] => {
                use OpenMode::*;
                let mode = named([Read, Immutable, Write, Create, Log, CreateLog], mode);
                files.insert(handle.into(), disk.open(&path(name), mode)?);
            }
            ["close", handle] => drop(files.remove(handle)),
            ["write", handle, offset, bytes] => {
                files[handle].write_at(&parse(bytes), of(offset))?
            }
            ["allocate", handle, len] => files[handle].allocate(of(len))?,
            ["sync", handle] => files[handle].sync()?,

            // Directories and locks.
            ["mkdir", name] => disk.create_dir_all(&path(name))?,
            ["sync-dir", name] => disk.sync_dir(&path(name))?,
            ["rename", from, to] => disk.rename(&path(from), &path(to))?,
            ["link", from, to] => disk.link(&path(from), &path(to))?,
            ["remove", name] => disk.remove(&path(name))?,
            ["flush-name", name] => crate::flush_name(&**disk, &path(name))?,
            ["remove-name", name] => crate::remove_name(&**disk, &path(name), Path::new(DIR))?,
            ["finish-removals", name] => crate::finish_removals(&**disk, &path(name))?,
            ["rename-durably", from, to] => crate::rename_durably(&**disk, &path(from), &path(to))?,
            ["lock", name, "as", guard] => {
                drop(locks.insert(guard.into(), disk.lock(&path(name))?))
            }
            ["unlock", guard] => drop(locks.remove(guard)),

            // Settings.
            ["survival", all] => disk.set_survival(Survival::of(of(all))),
            ["survival", "sectors", sectors, "lengths", lengths] => {
                disk.set_survival(Survival {
                    sectors: of(sectors),
                    lengths: of(lengths),
                    names: 0,
                });
            }
            ["stepped"] => disk.set_stepped(true),
            ["lying"] => disk.set_lying(true),
            ["windows"] => disk.set_windows_rules(true),
            ["reserves-zeros"] => disk.set_reserves_zeros(true),
            ["full", is_full] => disk.set_full(of(is_full)),
            ["capacity", bytes] => disk.set_capacity(Some(of(bytes))),
            ["alignment", bytes] => disk.set_alignment(of(bytes)),

            // Faults.
            ["power-cut"] => disk.power_cut(),
            ["kill"] => disk.kill(),
            ["fail-next", fault] => fail_next(disk, named(Fault::ALL, fault)),
            ["hold-files", count] => disk.hold_files_from(0, of(count)),
            ["clear-faults"] => disk.clear_faults(),
            ["unreadable", name, offset] => disk.make_unreadable(&path(name), of(offset)),
            ["fail-reads", name, at, count] => disk.fail_reads(&path(name), of(at), of(count)),
            ["flip", name, bit] => disk.flip_bit(&path(name), of(bit)),
            ["corrupt", name, offset, bytes] => {
                disk.corrupt(&path(name), of(offset), &parse(bytes))
            }
            ["lose", name] => disk.lose(&path(name)),
            ["misdirect", to] => disk.misdirect_next_write(of(to)),

            // Continues on a copy of the original disk, or on the original again.
            ["fork"] => *disk = original.fork(1),
            ["end-fork"] => *disk = original.clone(),
            _ => panic!("unknown command: {words:?}"),
        }
        Ok(())
    }
}

fn of<T: std::str::FromStr>(word: &str) -> T {
    word.parse().unwrap_or_else(|_| panic!("invalid value: {word}"))
}

fn named<T: std::fmt::Debug>(all: impl IntoIterator<Item = T>, name: &str) -> T {
    all.into_iter().find(|value| format!("{value:?}") == name).expect(name)
}

fn parse(text: &str) -> Vec<u8> {
    let runs = text.split('+').map(|run| run.split_once('*').unwrap_or((run, "1")));
    let text: String = runs.map(|(bytes, count)| bytes.repeat(of(count))).collect();
    text.replace('.', "\0").into_bytes()
}

/// The inverse of [`parse`]. More than four equal bytes are written as a run. So are three
/// zeros, because `...` is the wildcard.
fn describe(bytes: &[u8]) -> String {
    let runs = bytes.chunk_by(u8::eq).map(|run| match run {
        [byte, _, _, _, _, ..] | [byte @ 0, _, _, ..] => {
            format!("+{}*{}+", char::from(*byte), run.len())
        }
        _ => String::from_utf8_lossy(run).into_owned(),
    });
    runs.collect::<String>().replace("++", "+").trim_matches('+').replace('\0', ".")
}

fn describe_error(error: Error) -> String {
    match error {
        Error::Io { operation, offset, source, .. } => {
            let cause = match source.raw_os_error() {
                Some(crate::platform::MEDIA_ERROR) => format!("EIO at {offset}"),
                Some(crate::platform::DISK_FULL) => "ENOSPC".into(),
                _ if source.kind() == ErrorKind::Other => "crashed".into(),
                _ => format!("{:?}", source.kind()),
            };
            format!("{operation}: {cause}")
        }
        Error::Locked { path } => format!("{} is locked", path.display()).replace('\\', "/"),
        Error::InvalidOption { .. } => "invalid".into(),
        other => other.to_string(),
    }
}

/// Runs a test with each of its seeds. Every result must be an expected one, and every expected
/// result must occur often enough.
fn run_test(test: &Test) {
    let title = &test.title;
    let mut lines = &test.steps[..];
    let mut seeds = 1..2;
    let mut count_min = 0;
    if let ["seeds", count, min] = lines[0].command.split(' ').collect::<Vec<_>>()[..] {
        seeds = 0..of(count);
        count_min = of(min);
        lines = &lines[1..];
    }

    // For each line, the command and how often each expected result has occurred.
    let mut steps: Vec<(&str, BTreeMap<&str, u32>)> = Vec::new();
    for line in lines {
        let results = line.expected.as_deref().unwrap_or("ok").split('|');
        steps.push((line.command.as_str(), results.map(|result| (result.trim(), 0)).collect()));
    }

    for seed in seeds {
        let mut machine = Machine::new(seed);
        for (command, counts) in &mut steps {
            let words: Vec<_> = command.trim_start_matches("given ").split(' ').collect();
            let result = machine.run(&words).unwrap_or_else(describe_error);
            match counts.iter_mut().find(|(expected, _)| script::fits(&result, expected)) {
                Some((_, count)) => *count += 1,
                None if command.starts_with("given ") => break,
                None => panic!("{title}, seed {seed}: {command} => {result}, not {counts:?}"),
            }
        }
    }
    for (command, counts) in steps {
        assert!(counts.values().all(|count| *count > count_min), "{title}: {command} {counts:?}");
    }
}

#[test]
fn the_disk_behaves_as_the_scripts_say() {
    for file in [
        include_str!("scripts/content.txt"),
        include_str!("scripts/corruption.txt"),
        include_str!("scripts/crash.txt"),
        include_str!("scripts/durable_write.txt"),
        include_str!("scripts/full_disk.txt"),
        include_str!("scripts/names.txt"),
        include_str!("scripts/windows.txt"),
    ] {
        for test in script::parse(file).iter().flat_map(Test::runs) {
            run_test(&test);
        }
    }
}
