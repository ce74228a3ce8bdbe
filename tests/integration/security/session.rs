//! A server with authentication, and clients that log in to it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::support::{Client, Node, Reply, WAIT_TIMEOUT, encode, free_port};

pub const CREATE_ROOT: &str = "CREATE USER root WITH PASSWORD 'hunter2' WITH ALL PRIVILEGES";

/// A client that sends an `Authorization` header.
pub struct Session {
    pub client: Client,
    pub authorization: String,
}

impl Session {
    /// `credentials` is a token or `user:password`.
    pub fn new(node: &Node, credentials: &str) -> Self {
        Self { client: node.client(), authorization: format!("Token {credentials}") }
    }

    pub fn root(node: &Node) -> Self {
        Self::new(node, "root:hunter2")
    }

    pub fn request(&self, method: &str, path: &str, body: &str) -> Reply {
        self.client.request(method, path, &[("Authorization", &self.authorization)], body.as_bytes())
    }

    /// Sends statements for the database `db`.
    pub fn query(&self, statements: &str) -> Reply {
        self.request("POST", &format!("/query?db=db&q={}", encode(statements)), "")
    }

    /// Runs statements that must succeed, and returns the rows of the first.
    pub fn rows(&self, statements: &str) -> Vec<Value> {
        let reply = self.query(statements);
        assert!(reply.status == 200 && !reply.body.contains("\"error\""), "{statements}: {}", reply.body);
        let response: Value = serde_json::from_str(&reply.body).expect("invalid JSON");
        response["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default()
    }

    /// Runs `CREATE TOKEN` with the rest of the statement, and returns the secret.
    pub fn create_token(&self, rest: &str) -> String {
        self.rows(&format!("CREATE TOKEN {rest}"))[0][0].as_str().expect("no secret").to_owned()
    }

    pub fn write(&self, lines: &str) -> u16 {
        self.request("POST", "/write?db=db", lines).status
    }
}

/// A node with the databases `db` and `other`, a TCP listener for `db`, and these users: the administrator
/// `root`, and `device`, `reader` and `writer`, which have `APPEND`, `READ` and `WRITE` on `db`.
pub struct Server {
    pub node: Node,
    pub root: Session,
    tcp_port: u16,
}

impl Server {
    pub fn start(configuration: &str) -> Self {
        let tcp_port = free_port();
        let node = Node::start(&format!(
            "auth-enabled = true\n{configuration}\n[[tcp]]\nenabled = true\n\
             bind-address = \"127.0.0.1:{tcp_port}\"\ndatabase = \"db\""
        ));
        node.client().query("", CREATE_ROOT);
        let root = Session::root(&node);
        root.rows("CREATE DATABASE db; CREATE DATABASE other");
        for (user, privilege) in [("device", "APPEND"), ("reader", "READ"), ("writer", "WRITE")] {
            root.rows(&format!(
                "CREATE USER {user} WITH PASSWORD 'hunter2'; GRANT {privilege} ON db TO {user}"
            ));
        }
        Self { node, root, tcp_port }
    }

    /// Returns a session with a new token of `user`, which is named `t`.
    pub fn with_token(&self, user: &str) -> Session {
        Session::new(&self.node, &self.root.create_token(&format!("t FOR {user}")))
    }

    pub fn connect_tcp(&self, credentials: &str) -> TcpSession {
        let mut stream = TcpStream::connect(("127.0.0.1", self.tcp_port)).expect("failed to connect");
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("failed to set a timeout");
        writeln!(stream, "# auth {credentials}").expect("failed to write to the socket");
        TcpSession(BufReader::new(stream))
    }
}

pub struct TcpSession(BufReader<TcpStream>);

impl TcpSession {
    /// Writes a point, and returns the response. It is empty if the connection is closed.
    pub fn write(&mut self) -> String {
        let mut response = String::new();
        let _ = self.0.get_mut().write_all(b"m v=1 1\n\n");
        let _ = self.0.read_line(&mut response);
        response.trim_end().to_owned()
    }
}
