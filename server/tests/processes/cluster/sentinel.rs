//! The Sentinel protocol, with the Sentinel client of the `redis` crate.

use redis::Commands;
use redis::sentinel::{SentinelClient, SentinelServerType};

use crate::common::cluster::Cluster;
use crate::common::process::{PATIENCE, own_port};

/// Writes ten more members through whichever node the sentinels name, reconnecting after errors.
fn write_ten(client: &mut SentinelClient, next: &mut u64, acknowledged: &mut Vec<u64>) {
    let (began, wanted) = (std::time::Instant::now(), acknowledged.len() + 10);
    while acknowledged.len() < wanted {
        assert!(began.elapsed() < PATIENCE, "the client cannot write");
        let Ok(mut master) = client.get_connection() else {
            std::thread::sleep(std::time::Duration::from_millis(10));
            continue;
        };
        *next += 1;
        acknowledged.extend(master.sadd::<_, _, ()>("set", *next).ok().map(|()| *next));
    }
}

#[test]
#[ignore = "slow"]
fn a_sentinel_client_writes_through_ten_failovers() {
    // This client insists that ROLE says "sentinel", which it does only on the Sentinel port.
    let ports = [(); 3].map(|()| own_port());
    let settings =
        |index: usize| format!("sentinel-name = 'orders'\nsentinel-port = {}", ports[index]);
    let mut cluster = Cluster::start_with(3, settings);
    let urls = ports.iter().map(|port| format!("redis://127.0.0.1:{port}")).collect();
    let client = SentinelClient::build(urls, "orders".to_owned(), None, SentinelServerType::Master);
    let (mut client, mut next, mut acknowledged) = (client.unwrap(), 0, Vec::new());
    for _ in 0..10 {
        write_ten(&mut client, &mut next, &mut acknowledged);
        let leader = cluster.leader();
        cluster.kill(leader);
        write_ten(&mut client, &mut next, &mut acknowledged);
        cluster.restart(leader);
    }
    let mut node = cluster.client(cluster.leader());
    for member in acknowledged {
        node.await_answer(&format!("sismember set {member}"), "1");
    }
}
