//! Sparse home automation data in Home Assistant's layout, and the schema statements that Grafana sends.

use std::io::Write;

use crate::workload::{Body, Random, Workload};

/// Sensors with a unit share the measurement of that name. Every other entity has its own.
const UNITS: [&str; 5] = ["W", "kWh", "%", "°C", "lx"];

/// An entity changes in one step of this many.
const STEPS_PER_CHANGE: u64 = 3;

/// The `schema` query set, by name.
pub const STATEMENTS: [(&str, &str); 8] = [
    ("measurements", "SHOW MEASUREMENTS"),
    ("measurements-matching", "SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)entity_1/ LIMIT 100"),
    ("retention-policies", "SHOW RETENTION POLICIES"),
    ("field-keys", r#"SHOW FIELD KEYS FROM "W""#),
    ("tag-keys", r#"SHOW TAG KEYS FROM "W""#),
    ("tag-values", r#"SHOW TAG VALUES FROM "W" WITH KEY = "entity_id""#),
    ("tag-values-where", r#"SHOW TAG VALUES FROM "W" WITH KEY = "entity_id" WHERE "domain" = 'sensor'"#),
    ("tag-values-everywhere", r#"SHOW TAG VALUES WITH KEY = "entity_id""#),
];

/// Generates the changes of `workload.hosts` entities, in bodies of `batch` lines. The entities are
/// installed one by one over the first half of the time. Only the first one changes in every step.
pub fn generate(workload: &Workload, batch: u32) -> Vec<Body> {
    let mut random = Random(workload.seed);
    let mut bodies = Vec::new();
    let mut body = Body::default();
    for step in 0..workload.steps {
        let installed = 1 + 2 * u64::from(workload.hosts) * u64::from(step) / u64::from(workload.steps);
        for entity in (0..workload.hosts).take(installed as usize) {
            if entity > 0 && random.below(STEPS_PER_CHANGE) > 0 {
                continue;
            }
            let (time, value) = (workload.time(step, entity), random.below(10_000));
            let _ = if entity % 2 == 0 {
                let state = ["off", "on"][value as usize % 2];
                let series = format!("switch.entity_{entity},domain=switch,entity_id=entity_{entity}");
                writeln!(body.bytes, "{series} state=\"{state}\",value={} {time}", value % 2)
            } else {
                let unit = UNITS[entity as usize % UNITS.len()];
                let series = format!("{unit},domain=sensor,entity_id=entity_{entity}");
                let value = value as f64 / 10.0;
                writeln!(body.bytes, "{series} friendly_name_str=\"Sensor {entity}\",value={value} {time}")
            };
            body.lines += 1;
            body.values += 2;
            if body.lines >= batch {
                bodies.push(std::mem::take(&mut body));
            }
        }
    }
    bodies.extend((body.lines > 0).then_some(body));
    bodies
}
