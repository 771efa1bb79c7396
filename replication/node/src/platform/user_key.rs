//! A random key that all programs of one user share, and that no other user can read. Nodes without
//! a cluster secret use it in place of one, so only programs of the same user can connect.
//!
//! The key is a file in a private directory, which the first program that needs it creates:
//!
//! 1. On Unix, that is `/tmp/strandline-UID`, as with `tmux`. The path depends on no variable of
//!    the environment, and works for users without a home directory.
//! 2. On Windows, or if the first is read-only or was taken by another user, it is `.strandline` in
//!    the home directory.
//!
//! Nothing that is stored depends on the key, and it is read for each connection. It can therefore
//! be deleted at any time, for example by a program that cleans `/tmp`.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use strandline_disk::give_back_descriptors_after;
use strandline_disk::platform::{create_private_dir, create_private_file};

use super::clock::{self, Randomness};
use super::simulation::installed;
use super::task;

const FILE: &str = "peer-key";

type Key = [u8; 32];

/// Returns the key of the user who runs this process, and creates it if there is none.
pub(crate) async fn load() -> io::Result<Key> {
    // All simulated machines have the same user.
    if installed().is_some() {
        return Ok([1; 32]);
    }

    // The caller's thread also carries heartbeats, so it must not wait for a file system.
    task::spawn_blocking(|| load_from_first(&directories())).await?
}

fn directories() -> Vec<PathBuf> {
    let in_home = std::env::home_dir().map(|home| home.join(".strandline"));
    #[cfg(unix)]
    let in_tmp = Some(format!("/tmp/strandline-{}", rustix::process::geteuid().as_raw()).into());
    #[cfg(not(unix))]
    let in_tmp = None;
    in_tmp.into_iter().chain(in_home).collect()
}

/// Uses the first of the directories that works. The error names the problem with each.
fn load_from_first(dirs: &[PathBuf]) -> io::Result<Key> {
    let mut problems = Vec::new();
    for dir in dirs {
        match load_from(dir) {
            Ok(key) => return Ok(key),
            Err(error) => problems.push(format!("{}: {error}", dir.join(FILE).display())),
        }
    }

    if problems.is_empty() {
        return Err(io::Error::other("the user has no home directory"));
    }
    Err(io::Error::other(problems.join(", and ")))
}

fn load_from(dir: &Path) -> io::Result<Key> {
    unless_it_exists(create_private_dir(dir))?;
    check_private(&fs::symlink_metadata(dir)?)?;

    let path = dir.join(FILE);
    match read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => create(&path)?,
        key => return key,
    }
    read(&path)
}

fn read(path: &Path) -> io::Result<Key> {
    let mut file = fs::File::open(path).inspect_err(give_back_descriptors_after)?;
    // The directory may have been deleted, and created by another user, since it was checked.
    check_private(&file.metadata()?)?;

    let mut key = Key::default();
    file.read_exact(&mut key)?;
    Ok(key)
}

/// Creates the file whole, unless another process is faster. Unlike a rename, a link never replaces
/// a key that is already in use.
fn create(path: &Path) -> io::Result<()> {
    let mut key = Key::default();
    clock::fill_randomly(&mut key)?;

    let draft = path.with_extension(format!("{:016x}", Randomness::new().draw()));
    let mut file = create_private_file(&draft)?;
    // Without the sync, a power cut could leave a file that is empty, or has only zeros.
    let written = file.write_all(&key).and_then(|()| file.sync_all());
    drop(file);

    let linked = written.and_then(|()| unless_it_exists(fs::hard_link(&draft, path)));
    linked.and(fs::remove_file(&draft))
}

fn unless_it_exists(created: io::Result<()>) -> io::Result<()> {
    created
        .or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

/// Fails if another user could know or choose the contents of a file or directory.
#[cfg(unix)]
fn check_private(metadata: &fs::Metadata) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    if is_own && !metadata.is_symlink() && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::other("it or its directory is not private to this user"))
}

/// Other users can create nothing in a home directory, and the file's access list keeps them out.
#[cfg(not(unix))]
fn check_private(_: &fs::Metadata) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_that_start_together_get_one_key_and_a_deleted_one_is_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("keys");
        let keys = std::thread::scope(|scope| {
            let threads = [(); 8].map(|()| scope.spawn(|| load_from(&dir).unwrap()));
            threads.map(|thread| thread.join().unwrap())
        });
        assert_eq!(keys, [keys[0]; 8]);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);

        fs::remove_dir_all(&dir).unwrap();
        assert_ne!(load_from(&dir).unwrap(), keys[0]);
    }

    #[test]
    #[cfg(unix)]
    fn a_key_that_another_user_could_know_is_not_used() {
        use std::os::unix::fs::{PermissionsExt, chown, symlink};

        let parent = tempfile::tempdir().unwrap();
        let [open, readable, foreign, link, private] =
            ["open", "readable", "foreign", "link", "private"].map(|name| parent.path().join(name));
        let [.., key] = [&open, &readable, &foreign, &private].map(|dir| load_from(dir).unwrap());
        fs::set_permissions(&open, PermissionsExt::from_mode(0o777)).unwrap();
        fs::set_permissions(readable.join(FILE), PermissionsExt::from_mode(0o644)).unwrap();
        symlink(&private, &link).unwrap();

        let mut dirs = vec![open, readable, link];
        // Only root can give a directory away.
        let other_user = rustix::process::geteuid().as_raw() + 1;
        dirs.extend(chown(&foreign, Some(other_user), None).ok().map(|()| foreign));
        let error = load_from_first(&dirs).unwrap_err().to_string();
        assert_eq!(error.matches("not private").count(), dirs.len(), "{error}");

        dirs.push(private);
        assert_eq!(load_from_first(&dirs).unwrap(), key);
    }
}
