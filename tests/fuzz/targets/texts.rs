//! Fuzzes the text formats that clients send, and the responses that the shell reads.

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
