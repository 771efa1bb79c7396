//! An SQL shell on a local or replicated store. It answers each line of input with one line.
//!
//! ```text
//! cargo run -p strandline-gluesql -- data
//! cargo run -p strandline-gluesql -- data1 127.0.0.1:7101 127.0.0.1:7101,127.0.0.1:7102
//! ```
//!
//! The line `.leader` prints the id of the leader, or 0 if none is known.

use gluesql_core::prelude::{Glue, Payload};
use strandline::Db;
use strandline::replicated::NodeOptions;
use strandline_gluesql::Storage;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let db = match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [dir] => Db::open(dir)?,
        [dir, address, join] => {
            Db::options().replicated(NodeOptions::new(address, join)).open(dir)?
        }
        _ => return Err("usage: gluesql DIRECTORY [ADDRESS JOIN]".into()),
    };
    let mut glue = Glue::new(Storage::new(db.clone())?);

    for line in std::io::stdin().lines() {
        let line = line?;
        if line == ".leader" {
            let status = db.group().map(|group| group.status()).transpose()?;
            println!("{}", status.and_then(|status| status.leader).unwrap_or(0));
            continue;
        }
        match glue.execute(line).map(|mut payloads| payloads.pop()) {
            Ok(Some(Payload::Select { rows, .. })) => {
                let text =
                    |row: &Vec<_>| row.iter().map(String::from).collect::<Vec<_>>().join(" ");
                println!("{}", rows.iter().map(text).collect::<Vec<_>>().join(", "));
            }
            Ok(Some(payload)) => println!("{payload:?}"),
            Ok(None) => println!(),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(db.close()?)
}
