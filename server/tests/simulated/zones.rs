//! Puts a random number of nodes into three zones, and lets each zone fail in turn.

use crate::client::await_answer;
use crate::cluster::Cluster;
use crate::world;

const ZONES: [&str; 3] = ["a", "b", "c"];

pub(crate) fn play() {
    let mut layout = ZONES.to_vec();
    for _ in 0..world::pick(&[1, 2, 3, 3, 4]) {
        layout.insert(world::below(layout.len() as u64) as usize, world::pick(&ZONES));
    }
    let is_spread = world::below(3) > 0;
    tracing::info!(?layout, is_spread, "the zones of the nodes");

    let mut cluster = Cluster::default();
    cluster.list_founders(layout.len() as u8);
    for zone in &layout {
        cluster.join(&format!("--zone {zone}"));
    }
    cluster.await_word(1, "set s:0 0", "OK");
    if is_spread {
        cluster.spread(1, "s:");
    }

    // An ordinary group has a voter on every node. Otherwise only five acceptors can be too many
    // for the smaller zones.
    let is_required = |zone: &&str| {
        let outside = layout.iter().filter(|other| *other != zone).count();
        if is_spread { layout.len() >= 5 && outside < 3 } else { 2 * outside <= layout.len() }
    };
    let required = ZONES.into_iter().find(is_required);

    for zone in ZONES {
        await_warning(&cluster, required);
        let (lost, left): (Vec<u8>, Vec<u8>) =
            cluster.all().into_iter().partition(|number| layout[usize::from(*number) - 1] == zone);
        for number in &lost {
            cluster.machine(*number).kill();
        }

        if required == Some(zone) {
            let write = || cluster.ask(left[0], "set home 1");
            await_answer("the predicted outage", write, |reply| reply.starts_with('-'));
        } else {
            await_service(&cluster, &left, zone);
        }
        for number in &lost {
            cluster.machine(*number).restart();
        }
    }
}

/// Waits until nothing has to move, and the only problem is the `required` zone, if there is one.
fn await_warning(cluster: &Cluster, required: Option<&str>) {
    let expected = required.map_or("All is well:".to_owned(), |zone| {
        format!("All is well for now, but the loss of zone {zone} ")
    });
    let summary = || {
        let status = cluster.status(1);
        let has_others = status["problems"].as_array()?.len() > 1;
        Some(if has_others {
            status["problems"].to_string()
        } else {
            status["summary"].to_string()
        })
    };

    cluster.await_balance();
    await_answer(&expected, summary, |summary| summary.contains(&expected));
}

/// Waits until every group commits a write, and the map can be changed.
fn await_service(cluster: &Cluster, left: &[u8], lost_zone: &str) {
    for number in left {
        cluster.await_word(*number, "flushall", "OK");
    }
    cluster.await_word(left[0], &format!("acl setuser without-{lost_zone}"), "OK");
}
