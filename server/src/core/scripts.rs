//! The script cache and the interpreter, or their absence in a server that is built without Lua.

#[cfg(feature = "lua")]
pub use strandline_scripting::{CacheChange, NO_SCRIPT, Scripts};
#[cfg(not(feature = "lua"))]
pub use without_lua::{CacheChange, NO_SCRIPT, Scripts};

#[cfg(not(feature = "lua"))]
mod without_lua {
    use std::sync::Arc;

    use strandline_redis::commands::Command;
    use strandline_redis::error::{CommandError, Result};
    use strandline_redis::executor::Calls;
    use strandline_redis::memory::Meter;
    use strandline_redis::resp::{Args, Reply};
    use strandline_redis::state::kill_switch::KillSwitch;

    /// The reply to every scripting command.
    pub const NO_SCRIPT: &str =
        "ERR scripts are not available: this server was built without the feature 'lua'";

    /// Never occurs.
    #[derive(Clone, Copy, Debug)]
    #[allow(missing_docs, reason = "it mirrors the type of the interpreter")]
    pub enum CacheChange<'a> {
        Added { time_us: u64, source: &'a [u8], is_loaded: bool },
        Invalid { sha: &'a str },
    }

    /// Has no scripts, and refuses to run any.
    #[derive(Debug, Default)]
    pub struct Scripts {}

    impl Scripts {
        pub(crate) fn cached_count(&self) -> usize {
            0
        }

        pub(crate) fn cached_len(&self) -> usize {
            0
        }

        pub(crate) fn loaded_len(&self) -> (usize, usize) {
            (0, 0)
        }

        pub(crate) fn limit_cache(&self, _: usize) {}

        pub(crate) fn limit_heap(&self, _: usize) {}

        pub(crate) fn contains(&self, _: &[u8]) -> bool {
            false
        }

        pub(crate) fn has(&self, _: &[u8], _: bool) -> bool {
            false
        }

        pub(crate) fn source(&self, _: &[u8]) -> Option<Vec<u8>> {
            None
        }

        pub(crate) fn dated_source(&self, _: &[u8]) -> Option<(u64, Vec<u8>, bool)> {
            None
        }

        pub(crate) fn source_for_leader(&self, _: &[u8]) -> Option<Vec<u8>> {
            None
        }

        pub(crate) fn digests(&self) -> Vec<(Vec<u8>, bool)> {
            Vec::new()
        }

        pub(crate) fn has_evicted(&self) -> bool {
            false
        }

        pub(crate) fn flushed_us(&self) -> u64 {
            0
        }

        pub(crate) fn flush_until(&self, _: u64) {}

        pub(crate) fn adopt(&self, _: &[u8], _: u64, _: bool) {}

        pub(crate) fn discard(&self, _: &[u8]) {}

        pub(crate) fn on_change(&self, _: impl Fn(CacheChange<'_>)) {}

        pub(crate) fn is_running_function(&self) -> bool {
            false
        }

        pub(crate) fn kill(&self) -> Result {
            Err(CommandError::other(NO_SCRIPT).into())
        }

        pub(crate) fn write_stats(
            &self,
            _: Option<&dyn strandline_engine::Read>,
            _: &mut Reply<'_>,
        ) -> Result {
            Err(CommandError::other(NO_SCRIPT).into())
        }

        pub(crate) fn remember(&self, _: &[u8]) {}

        pub(crate) fn remember_as_loaded(&self, _: &[u8]) -> Result {
            Ok(())
        }

        pub(crate) fn load(
            &self,
            _: &[u8],
            _: &KillSwitch,
            _: Option<Arc<Meter>>,
        ) -> Result<String> {
            Err(CommandError::other(NO_SCRIPT).into())
        }

        pub(crate) fn eval(
            &self,
            _: &mut Calls<'_, '_, '_>,
            _: &Command,
            args: Args<'_>,
            reply: &mut Reply<'_>,
        ) -> Result {
            self.manage(args, reply)
        }

        pub(crate) fn manage_functions(
            &self,
            _: Option<&dyn strandline_engine::Read>,
            args: Args<'_>,
            reply: &mut Reply<'_>,
        ) -> Result {
            self.manage(args, reply)
        }

        pub(crate) fn manage(&self, _: Args<'_>, _: &mut Reply<'_>) -> Result {
            Err(CommandError::other(NO_SCRIPT).into())
        }
    }
}
