//! Reads of keys that are only on the disk.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use crate::common::client::encode;
use crate::common::node::Node;

const KEY_COUNT: usize = 8000;

fn value(number: usize) -> String {
    format!("{number:0900}")
}

/// Removes the tables below `dir` from the page cache, and returns their number.
fn evict_tables(dir: &Path) -> usize {
    let mut count = 0;
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            count += evict_tables(&path);
        } else if path.extension().is_some_and(|extension| extension == "table")
            && let Ok(file) = File::open(&path)
        {
            fadvise(&file, 0, None, Advice::DontNeed).unwrap();
            count += 1;
        }
    }
    count
}

#[test]
fn the_cold_reads_of_a_pipeline_wait_for_the_disk_together() {
    let mut node = Node::standalone("");
    let mut client = node.client();
    client.run(&["select 3"]);
    for first in (0..KEY_COUNT).step_by(100) {
        let pairs = (first..first + 100).map(|number| format!(" {number} {}", value(number)));
        client.send_raw(encode(&format!("mset{}", pairs.collect::<String>())));
        assert_eq!(client.reply(), "OK");
    }
    node.terminate();
    node.await_exit();
    node.restart();

    for (offset, (before, after)) in [("", ""), ("multi\r\n", "exec\r\n")].into_iter().enumerate() {
        let mut client = node.client();
        client.run(&["config resetstat"]);
        assert!(evict_tables(&node.dir.0) > 0);

        let numbers = (offset..KEY_COUNT).step_by(KEY_COUNT / 64);
        let requests = numbers.clone().map(|number| format!("{before}get {number}\r\n{after}"));
        client.send_raw(format!("select 3\r\n{}", requests.collect::<String>()));
        client.receives(&["OK"]);
        for number in numbers {
            if !before.is_empty() {
                client.receives(&["OK", "QUEUED"]);
            }
            client.receives(&[&value(number)]);
        }

        let rounds = client.info("cold_read_rounds");
        println!("{rounds} rounds");
        assert!(rounds <= 8, "{rounds} rounds for 64 keys");
        assert_eq!(client.info("keyspace_hits"), 64, "a prefetch is not counted as a lookup");
    }
}
