//! Runs `notify-script`. As with Redis Sentinel, its arguments are the event's type and
//! description.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, Command};

use crate::config::{Config, ConfigError, ENV_PREFIX};
use crate::core::events::Record;

/// The number of bytes of error output that are kept.
const OUTPUT_LEN_MAX: u64 = 2048;
/// How long to wait for the rest of the error output after the script has exited. A process that it
/// left in the background may keep the pipe open.
const OUTPUT_WAIT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Script(PathBuf);

impl Script {
    pub(super) fn new(config: &Config) -> Result<Option<Script>, ConfigError> {
        let Some(path) = &config.notify_script else { return Ok(None) };
        // An absolute path is not searched for in `PATH`.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
        if !path.is_file() || rustix::fs::access(&path, rustix::fs::Access::EXEC_OK).is_err() {
            let reason = "it must be the path of an executable file, without arguments";
            return Err(config.invalid("notify-script", reason));
        }
        Ok(Some(Script(path)))
    }

    /// Runs the script once. Dropping the future kills it and the processes that it has started.
    pub(super) async fn run(&self, record: &Record) -> Result<(), String> {
        let mut child = self.spawn(record).map_err(|error| format!("cannot start it: {error}"))?;
        let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let (mut stdin, stderr) = child.stdin.take().zip(child.stderr.take()).expect("pipes");

        let mut output = Vec::new();
        let status = {
            let talk = async {
                let json = serde_json::to_string(record).expect("a record is plain data") + "\n";
                // The script need not read its input.
                let _ = stdin.write_all(json.as_bytes()).await;
                drop(stdin);
                read_output(stderr, &mut output).await;
            };
            tokio::pin!(talk);
            tokio::select! {
                () = &mut talk => child.wait().await,
                status = child.wait() => {
                    group.0 = None;
                    let _ = tokio::time::timeout(OUTPUT_WAIT, talk).await;
                    status
                }
            }
        };
        group.0 = None;

        let status = status.map_err(|error| format!("cannot wait for it: {error}"))?;
        let output = String::from_utf8_lossy(&output).trim().replace('\n', " | ");
        match (status.success(), output.is_empty()) {
            (true, true) => {}
            (true, false) => tracing::info!(output, "notify-script wrote to standard error"),
            (false, true) => return Err(format!("it ended with {status}")),
            (false, false) => return Err(format!("it ended with {status}: {output}")),
        }
        Ok(())
    }

    fn spawn(&self, record: &Record) -> std::io::Result<Child> {
        let mut command = Command::new(&self.0);
        // The server's settings include passwords, and so do its hidden arguments, whose variables
        // have the same prefix after an underscore.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().trim_start_matches('_').starts_with(ENV_PREFIX) {
                command.env_remove(name);
            }
        }
        command.arg(record.event.name()).arg(&record.description).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
    }
}

/// Keeps the start of the error output and discards the rest, so that the script never blocks.
async fn read_output(mut stderr: ChildStderr, output: &mut Vec<u8>) {
    // A read error only shortens the output.
    let _ = (&mut stderr).take(OUTPUT_LEN_MAX).read_to_end(output).await;
    let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
}

/// Kills a process group when it is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // The processes may have exited already.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}
