//! The steps of writing a workload to a server.

use super::generator::Request;
use super::workload::Workload;
use crate::client::Client;
use crate::process::Process;
use crate::sender::Sender;
use crate::target::{Dialect, Target};

/// As many as `ingest` has by default. A fleet's other connections stay open and idle, as they mostly are.
const REQUESTS_IN_FLIGHT: usize = 4;

/// Finds the server's process, and replaces the database with an empty one.
pub fn prepare(target: &Target, client: &mut Client) -> Result<Process, String> {
    let server = Process::listening_on(&target.address).ok_or_else(|| {
        format!("found no process that listens on {}; run this as the server's user", target.address)
    })?;
    if target.dialect == Dialect::Influx {
        client.query("", &format!("DROP DATABASE \"{}\"", target.database))?;
        client.query("", &format!("CREATE DATABASE \"{}\"", target.database))?;
    }
    Ok(server)
}

/// Returns a sender for each connection, and the compressed requests of each cycle.
pub fn generate(target: &Target, workload: &Workload) -> (Vec<Sender>, Vec<Vec<Request>>) {
    let protocol = workload.profile().protocol;
    let compress = |request: Request| Request { body: protocol.compress(request.body), ..request };
    let cycles: Vec<Vec<Request>> =
        workload.generate().map(|requests| requests.into_iter().map(compress).collect()).collect();
    let connections = cycles.iter().flatten().map(|request| request.connection + 1).max().unwrap_or(0);
    ((0..connections).map(|_| protocol.sender(target)).collect(), cycles)
}

/// Sends each request on its connection, in order, and returns the number of retries.
pub fn send_cycle(senders: &mut [Sender], requests: &[Request]) -> Result<u64, String> {
    let per_thread = senders.len().div_ceil(REQUESTS_IN_FLIGHT);
    let send_share = |first: usize, senders: &mut [Sender]| {
        let (own, mut retries) = (first..first + senders.len(), 0);
        for request in requests.iter().filter(|request| own.contains(&request.connection)) {
            senders[request.connection - first].send(&request.body, &mut retries)?;
        }
        Ok::<u64, String>(retries)
    };
    std::thread::scope(|scope| {
        let shares = senders.chunks_mut(per_thread).enumerate();
        let threads: Vec<_> =
            shares.map(|(at, senders)| scope.spawn(move || send_share(at * per_thread, senders))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a sender panicked")).sum()
    })
}

/// Makes VictoriaMetrics process the samples that it has acknowledged but only buffered.
pub fn flush(target: &Target, client: &mut Client) -> Result<(), String> {
    if target.dialect == Dialect::Victoria {
        let response = client.get("/internal/force_flush")?;
        if response.status != 200 {
            return Err(format!("flushing failed with status {}", response.describe()));
        }
    }
    Ok(())
}
