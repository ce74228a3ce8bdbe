//! Describes a plan to the user.

use crate::error::excerpt;
use crate::options::Options;
use crate::plan::Plan;
use crate::row::Role;
use crate::targets::{Origin, Target};
use crate::time_format::TimeFormat;

/// About a screenful.
const COLUMNS_MAX: usize = 50;

impl Plan {
    /// Returns lines that say how the file is read, and what each column becomes.
    pub fn mapping(&self) -> Vec<String> {
        let mut lines = vec![format!("Separator: {:?}", char::from(self.dialect.separator))];
        lines.extend(
            self.text.windows_1252.iter().map(|word| format!("Encoding: Windows-1252, as in {word}")),
        );
        if let Some((format, cell)) = &self.time_format {
            let is_detected = self.options.time_format.is_none() && !matches!(format, TimeFormat::Epoch(_));
            let clock = if is_detected { " and any time of day" } else { "" };
            lines.push(format!("Time: {}{clock}, as in {cell}", format.flag()));
        }
        lines.extend(self.offset.iter().map(|reading| format!("Offset from UTC: {reading}")));
        lines.push(format!("Decimal mark: {}", if self.options.decimal_comma { "comma" } else { "point" }));
        lines.extend(self.zone.iter().map(|zone| format!("Zone: {zone}")));
        if self.options.zone.is_some() && self.zone.is_none() {
            lines.push("note: -zone has no effect, because no time is a local time".to_owned());
        }
        let (targets, mut measurement) = (&self.targets.all, None);
        for target in targets.iter().take(COLUMNS_MAX) {
            if measurement.replace(&target.measurement) != Some(&target.measurement) {
                lines.push(format!("Measurement {}:", excerpt(&target.measurement)));
            }
            lines.push(format!("  {}: {}", excerpt(&target.name), describe(target, &self.options)));
        }
        if targets.len() > COLUMNS_MAX {
            lines.push(format!("  and {} more columns", targets.len() - COLUMNS_MAX));
        }
        let cut = |line| format!("note: line {line} has no line ending; check that the file is complete");
        lines.extend(self.text.unterminated_line.map(cut));
        lines
    }
}

fn describe(target: &Target, options: &Options) -> String {
    let role = match target.role {
        Role::Measurement if options.measurement.is_some() => "left out, replaced by -measurement",
        Role::Measurement => "measurement",
        Role::Time => "time",
        Role::Tag | Role::LikelyTag => "tag",
        Role::TagList => "tags",
        Role::FieldName => "field name",
        Role::Field(Some(field_type)) => &format!("{} field", field_type.name()),
        Role::Field(None) | Role::Literal => "field",
        Role::Ignored => "left out",
    };
    let origin = match target.origin {
        Origin::Flag => ", by flag",
        Origin::Server => ", as on the server",
        Origin::Cells => ", from its cells",
        Origin::File => "",
    };
    format!("{role}{origin}")
}
