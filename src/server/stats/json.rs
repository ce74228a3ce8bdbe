//! The JSON format of `/debug/vars`: an object with one member per line.

use std::io::Write as _;

use serde_json::Value;

use super::Statistic;

/// Writes the object. All writes go to memory, so their results are ignored.
#[derive(Default)]
pub(crate) struct JsonWriter {
    out: Vec<u8>,
    /// The last tag at each position. Successive statistics share most tags, which are escaped only once.
    tags: Vec<EncodedTag>,
}

#[derive(Default)]
struct EncodedTag {
    name: &'static str,
    value: String,
    json: Vec<u8>,
}

impl JsonWriter {
    pub(crate) fn member(&mut self, key: &str, value: &Value) {
        self.begin_member(key);
        let _ = write!(self.out, ": {value}");
    }

    pub(crate) fn statistic(&mut self, statistic: &Statistic) {
        self.begin_member(&statistic.key);
        let _ = write!(self.out, ": {{\"name\":\"{}\",\"tags\":{{", statistic.name);
        self.tags.resize_with(statistic.tags.len(), EncodedTag::default);
        for (at, ((name, value), tag)) in statistic.tags.iter().zip(&mut self.tags).enumerate() {
            if tag.name != *name || tag.value != *value {
                tag.name = name;
                tag.value.clone_from(value);
                tag.json.clear();
                append_name(&mut tag.json, at, name);
                let _ = serde_json::to_writer(&mut tag.json, value);
            }
            self.out.extend_from_slice(&tag.json);
        }
        self.out.extend_from_slice(b"},\"values\":{");
        for (at, (name, value)) in statistic.values.iter().enumerate() {
            append_name(&mut self.out, at, name);
            let _ = serde_json::to_writer(&mut self.out, value);
        }
        self.out.extend_from_slice(b"}}");
    }

    /// Returns the object, which must have at least one member.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.out.extend_from_slice(b"\n}\n");
        self.out
    }

    fn begin_member(&mut self, key: &str) {
        self.out.extend_from_slice(if self.out.is_empty() { b"{\n" } else { b",\n" });
        let _ = serde_json::to_writer(&mut self.out, key);
    }
}

/// Appends the name of an object's member at `position`. The name must not need escaping.
fn append_name(out: &mut Vec<u8>, position: usize, name: &'static str) {
    out.extend_from_slice(if position == 0 { b"\"" } else { b",\"" });
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn statistics_keep_their_own_escaped_keys_and_tags() {
        let (mut writer, mut expected) = (JsonWriter::default(), json!({}));
        for (key, tag, value) in [("shard:\"x\"", "id", "1"), ("y", "id", "2"), ("z", "path", "2")] {
            writer.statistic(&Statistic {
                key: key.to_owned(),
                name: "shard",
                tags: vec![("database", "a\\\n".to_owned()), (tag, value.to_owned())],
                values: vec![("diskBytes", 5), ("writeReq", -1)],
            });
            expected[key] = json!({
                "name": "shard",
                "tags": { "database": "a\\\n", tag: value },
                "values": { "diskBytes": 5, "writeReq": -1 },
            });
        }
        assert_eq!(serde_json::from_slice::<Value>(&writer.finish()).expect("invalid JSON"), expected);
    }
}
