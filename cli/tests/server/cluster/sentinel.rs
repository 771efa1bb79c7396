//! The Sentinel protocol, with the Sentinel client of the `redis` crate.

use redis::Commands;
use redis::sentinel::{SentinelClient, SentinelServerType};

use super::harness::Cluster;
use crate::common::client::Client;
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

#[test]
#[ignore = "slow"]
fn only_the_sentinel_port_describes_itself_as_a_sentinel() {
    let [sentinel, forward] = [own_port(), own_port()];
    let ports = format!("sentinel-port = {sentinel}\nforward-port = {forward}");
    let cluster = Cluster::start_with(2, |index| if index == 0 { &ports } else { "" });
    cluster.await_well(0);
    let [mut sentinel, mut forward] =
        [sentinel, forward].map(|port| Client::connect(port).unwrap());
    let mut plain = cluster.client(0);

    sentinel.await_word("info", "master0:name=mymaster,status=ok");
    assert!(sentinel.ask("info").contains("redis_mode:sentinel"));
    for line in ["info sentinel", "role", "hello"] {
        assert!(sentinel.ask(line).contains("sentinel"), "{line}");
    }
    for line in ["info everything", "hello"] {
        assert!(!sentinel.ask(line).contains("role"), "{line}");
    }

    for client in [&mut plain, &mut forward] {
        assert_eq!(client.ask("info sentinel"), client.ask("info nothing"));
        for line in ["info everything", "role", "hello"] {
            assert!(!client.ask(line).to_lowercase().contains("sentinel"), "{line}");
        }
    }
    assert!(plain.ask("sentinel masters").contains("mymaster"));
    assert!(forward.ask("sentinel masters").contains("unknown command"));

    // The forward port has no events either, so its subscriber first hears a later message.
    forward.ask("subscribe +switch-master");
    sentinel.ask("subscribe +switch-master");
    plain.await_answer("sentinel failover mymaster", "OK");
    assert!(sentinel.reply().contains("mymaster"));
    plain.await_reply("publish +switch-master later", |reply| reply.parse::<u32>().is_ok());
    assert!(forward.reply().contains("later"));
}
