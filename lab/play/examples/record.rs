//! Runs the story in a file and prints its recording.

use std::error::Error;

use jangada_play::Script;

fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1).ok_or("usage: record FILE")?;
    let script: Script = std::fs::read_to_string(file)?.parse()?;
    println!("{}", script.run().to_json());
    Ok(())
}
