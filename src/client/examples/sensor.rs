//! Samples this machine's load ten times per second and writes the samples in batches.
//!
//!     cargo run -p tidemark-client --example sensor -- http://127.0.0.1:8086 SAMPLES

use std::error::Error;
use std::time::Duration;
use std::{env, fs, thread};

use tidemark_client::{Client, Point, Writer, WriterOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = env::args().skip(1);
    let url = arguments.next().unwrap_or("http://127.0.0.1:8086".to_owned());
    let samples: u32 = arguments.next().map_or(Ok(100), |number| number.parse())?;

    let client = Client::new(&url).database("machines");
    client.query("CREATE DATABASE machines").execute()?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname")?;

    // While the server is down, points stay in the writer's buffer.
    let options = WriterOptions { interval: Duration::from_secs(5), ..WriterOptions::default() };
    let writer = Writer::with_error_callback(client, options, |batch| {
        eprintln!("a batch of {} samples failed: {}", batch.points, batch.error);
    });
    for _ in 0..samples {
        let load = fs::read_to_string("/proc/loadavg")?;
        let mut numbers = load.split([' ', '/']);
        let point = Point::new("load")
            .tag("host", host.trim())
            .field("one_minute", numbers.next().unwrap_or_default().parse::<f64>()?)
            .field("running", numbers.nth(2).unwrap_or_default().parse::<i64>()?);
        writer.write(&point)?;
        thread::sleep(Duration::from_millis(100));
    }
    writer.close()?;
    println!("{samples} samples are stored");
    Ok(())
}
