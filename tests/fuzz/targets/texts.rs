//! Fuzzes the text formats that clients send, and the responses that the shell reads.

use std::io::{BufRead, Cursor};

use tidemark_csv::{Converter, Flags, Options, Outcome, Schema};
use tidemark_line_protocol::{Parser, Point, Precision, Rejection, Scratch, Sink, SinkAction};

fn to_seeds(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

pub fn line_protocol_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "cpu,host=a,region=us-east value=1.5,count=3i,ok=true,text=\"a b\" 1451606400000000000\n\
         cpu value=2u\n",
        "m\\,x,t\\ k=v\\=w f\\,d=\"q\\\"uote\\\\\" -5\r\n# comment\n\n  disk f=1e9,g=-.5,h=T 10\n",
    ])
}

pub fn influxql(bytes: &[u8]) {
    tidemark_influxql::fuzz(&String::from_utf8_lossy(bytes));
}

pub fn influxql_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "SELECT mean(\"f\"), top(x, host, 3) AS t FROM db.rp./cpu.*/, (SELECT * FROM m) \
         WHERE time > now() - 1h AND (host =~ /a|b/ OR v::float >= -1.5e3) \
         GROUP BY time(10m, 1m), * fill(linear) ORDER BY time DESC LIMIT 3 \
         OFFSET 1 SLIMIT 2 tz('Europe/Berlin')",
        "CREATE RETENTION POLICY \"r\" ON d DURATION 1w2d REPLICATION 2 SHARD DURATION INF DEFAULT; \
         DROP SERIES FROM m WHERE a != 'x'; SHOW TAG VALUES ON d WITH KEY IN (a, b) LIMIT 5 -- end",
        "CREATE CONTINUOUS QUERY c ON d RESAMPLE EVERY 1m FOR 1h \
         BEGIN SELECT count(v) INTO :MEASUREMENT FROM m GROUP BY time(5m) END /* note */; \
         CREATE USER u WITH PASSWORD 'it''s' WITH ALL PRIVILEGES",
    ])
}

/// MessagePack responses, as the shell reads them.
pub fn response_seeds() -> Vec<Vec<u8>> {
    let rows = b"\x81\xa7results\x91\x82\xa8messages\x91\x82\xa5level\xa7warning\xa4text\xa1w\xa6series\x91\
        \x84\xa4name\xa1m\xa4tags\x81\xa1k\xa1v\xa7columns\x92\xa4time\xa1v\xa6values\x93\x92\x01\xc3\
        \x92\xd1\x01\x02\xcb\x3f\xf8\0\0\0\0\0\0\x92\xc7\x0c\x05\0\0\0\0\0\0\0\x01\0\0\0\x02\xcc\x07";
    vec![rows.to_vec(), b"\x81\xa5error\xa2no".to_vec()]
}

/// A file that passes the check can be converted, and each of its points is valid line protocol.
pub fn csv(bytes: &[u8]) {
    struct Times(Vec<i64>);
    impl Sink for Times {
        fn point(&mut self, point: &Point<'_>) -> SinkAction {
            self.0.push(point.timestamp);
            SinkAction::Continue
        }
        fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
    }
    let open = || Box::new(Cursor::new(bytes.to_vec())) as Box<dyn BufRead>;
    let options =
        Options::parse(&Flags { zone: "Europe/Berlin", ..Flags::default() }).expect("invalid flags");
    let Ok(plan) = tidemark_csv::check(&mut || Ok(open()), &options, &mut |_| Ok(Schema::default())) else {
        return;
    };
    let mut converter = Converter::new(&plan, open());
    while let Some(row) = converter.next().expect("a checked file is refused") {
        if let Outcome::Point { line, time } = row.outcome {
            let precision = Precision::Nanosecond;
            let options =
                tidemark_line_protocol::Options { precision, now: 0, unsigned: true, validate_keys: false };
            let mut times = Times(Vec::new());
            Parser::new(options, Scratch::default()).step(line, &mut times, usize::MAX);
            times.0.dedup();
            assert_eq!(times.0, [time], "{}", String::from_utf8_lossy(line));
        }
    }
}

pub fn csv_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "name,tags,time,v,s\nm,\"a=x\\,y,b=z\",1706140800000000000,1.5e3,\"a \"\"b\"\"\nc\"\n",
        "name;host;time;v\r\nm;a;29.10.2023 01:00;1\r\nm;a;29.10.2023 02:00;2\r\nm;a;29.10.2023 02:00;3\r\n",
        "#constant tag,dc,eu\n#group,false,false,false,false,true,true,true\n\
         #datatype,string,long,dateTime:RFC3339,field,string,string,string\n\
         ,result,table,_time,_value,_field,_measurement,t\n,,0,2024-01-25T00:00:00Z,1i,n,m,x\n",
    ])
}
