//! No client gets in without the password, and none writes after its rights have been revoked.

use strandline_node::platform::thread::beside;

use super::{Audience, PASSWORD};
use crate::world::pick;

pub(super) fn check(audience: &Audience) {
    let revoke_all = || {
        for number in (0..).take_while(|_| audience.continues_after(1500)) {
            revoke(audience, &format!("user{number}"));
        }
    };
    beside("stranger", || intrude(audience), revoke_all);
}

fn intrude(audience: &Audience) {
    while audience.continues_after(300) {
        let Some(mut stranger) = audience.log_in_anywhere("") else { continue };
        let reply = stranger.ask(pick(&["set a:{0}:x 1", "get b:{1}:x", "get x", "dbsize"]));
        assert!(
            reply.starts_with("(no answer") || reply.starts_with('-'),
            "a stranger got {reply}"
        );
    }
}

/// Creates a user and takes its rights away. It gives up after a change that is not acknowledged,
/// because that may take effect at any time.
fn revoke(audience: &Audience, user: &str) -> Option<()> {
    let change = |rules: &str| {
        let reply = audience.log_in_anywhere(PASSWORD)?.ask(&format!("acl setuser {user} {rules}"));
        (reply == "OK").then_some(())
    };
    change("on >secret ~* +@all")?;

    let log_in = |member| audience.log_in(member, &format!("{user} secret"));
    let mut clients: Vec<_> = audience.members().into_iter().filter_map(log_in).collect();
    audience.continues_after(1500).then(|| change("-@write"))??;

    for client in &mut clients {
        client.send(pick(&["set a:{0}:x 1", "set x 1"]));
    }
    for client in &mut clients {
        assert_ne!(client.reply(), "OK", "{user} has written without the right");
    }
    Some(())
}
