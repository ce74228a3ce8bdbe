//! A request that has begun to arrive is answered at shutdown.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::receiver::LOCALHOST_PEM;
use crate::support::tls::tls_client;
use crate::support::{Node, WAIT_TIMEOUT, wait_until};

#[test]
fn shutdown_waits_for_the_rest_of_a_tls_record() {
    let mut node = Node::start("[engine]\ncores = 1\n");
    node.client().query("", "CREATE DATABASE db");
    node.stop();
    let certificate = node.data_root().join("localhost.pem");
    std::fs::write(&certificate, LOCALHOST_PEM).unwrap();
    node.configuration.insert_str(0, &format!("https-enabled = true\nhttps-certificate = {certificate:?}\n"));
    node.spawn();
    wait_until("the node has restarted", || node.log().matches("listening for HTTP").count() == 2);
    let address = node.client().address;
    let connect = || {
        let (mut session, mut socket) = (tls_client(LOCALHOST_PEM), TcpStream::connect(&address).unwrap());
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        session.complete_io(&mut socket).unwrap();
        rustls::StreamOwned::new(session, socket)
    };
    let (mut writer, mut idle, mut record) = (connect(), connect(), Vec::new());
    let request = b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nm v=1";
    writer.conn.writer().write_all(request).unwrap();
    writer.conn.write_tls(&mut record).unwrap();
    let (start, rest) = record.split_at(record.len() - 10);
    writer.sock.write_all(start).unwrap();
    node.signal(libc::SIGTERM);
    assert_eq!(idle.read(&mut [0]).unwrap_or(0), 0, "an idle connection is closed");
    writer.sock.write_all(rest).unwrap();
    let mut response = String::new();
    writer.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    node.wait();
}
