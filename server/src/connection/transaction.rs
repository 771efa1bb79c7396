//! Transactions are not supported, and nothing of one is executed: many clients send all of it before they read the first answer. What
//! they send is taken as if it were, and `EXEC` says that it was not.

use super::{Connection, Step};

/// The answer to `EXEC`.
const ABORTED: &str = "EXECABORT transactions are not supported: nothing of this one was executed";

impl Connection {
    /// What becomes of a request that begins a transaction, belongs to one or ends it; none if it does nothing of that.
    pub(super) fn refuse_transaction(&mut self) -> Option<Step> {
        let args = self.parser.args(&self.input[self.taken..]);
        let (name, count) = (args.at(0).to_ascii_lowercase(), args.len());
        match (self.state.in_transaction, &name[..]) {
            (false, b"multi") if count == 1 => {
                self.state.in_transaction = true;
                Some(self.respond(|reply| reply.ok()))
            }
            (false, b"exec") => Some(self.refuse("ERR EXEC without MULTI")),
            (false, b"discard") => Some(self.refuse("ERR DISCARD without MULTI")),
            (false, _) => None,
            (true, b"discard") => {
                self.state.in_transaction = false;
                Some(self.respond(|reply| reply.ok()))
            }
            (true, b"exec") => {
                self.state.in_transaction = false;
                Some(self.refuse(ABORTED))
            }
            // They end it themselves.
            (true, b"reset" | b"quit") => None,
            (true, _) => Some(self.respond(|reply| reply.simple("QUEUED"))),
        }
    }
}
