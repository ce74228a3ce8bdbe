//! Imports a CSV file whose first line names the columns. The `time` column is a Unix time in seconds. Other
//! numbers become fields, and all remaining values become tags.
//!
//!     cargo run -p tidemark-client --example importer -- http://127.0.0.1:8086 DATABASE MEASUREMENT FILE

use std::env;
use std::error::Error;
use std::fs::File;
use std::io::{BufRead, BufReader};

use tidemark_client::{Client, Point, Precision, Writer, WriterOptions, identifier};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [url, database, measurement, file] = arguments.as_slice() else {
        return Err("usage: importer URL DATABASE MEASUREMENT FILE".into());
    };
    let mut lines = BufReader::new(File::open(file)?).lines();
    let columns = lines.next().ok_or("the file is empty")??;
    let columns: Vec<&str> = columns.split(',').collect();

    let client = Client::new(url).database(database).precision(Precision::Second);
    client.query(format!("CREATE DATABASE {}", identifier(database))).execute()?;
    // `write` blocks while the buffer is full, so the import runs at the server's speed.
    let writer = Writer::new(client, WriterOptions::default());
    let mut imported = 0;
    for line in lines {
        writer.write(&point(measurement, &columns, &line?)?)?;
        imported += 1;
    }
    if let Err(unwritten) = writer.close() {
        for batch in &unwritten.batches {
            eprintln!("failed to write {} rows: {}", batch.points, batch.error);
        }
        return Err(unwritten.into());
    }
    println!("imported {imported} rows");
    Ok(())
}

fn point(measurement: &str, columns: &[&str], line: &str) -> Result<Point, Box<dyn Error>> {
    let mut point = Point::new(measurement);
    for (column, cell) in columns.iter().zip(line.split(',')) {
        point = match cell.parse::<f64>() {
            _ if *column == "time" => point.time_ns(cell.parse::<i64>()? * 1_000_000_000),
            Ok(number) => point.field(*column, number),
            Err(_) => point.tag(*column, cell),
        };
    }
    Ok(point)
}
