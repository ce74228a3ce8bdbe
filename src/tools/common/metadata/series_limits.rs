//! Plans the series limits. They are set after the points, so that an unfinished restore stops no writer.

use tidemark_meta::{ClusterMeta, Command};

use super::object::{Object, Objects};
use super::{Database, Schema};
use crate::common::plan::{Line, Plan};

/// A database that the target has gets no limit from a copy, or if the restore `selects_points`.
pub(crate) fn plan_series_limits(
    schema: &Schema,
    target: &ClusterMeta,
    selects_points: bool,
    plan: &mut Plan,
) -> Objects {
    let mut objects = Vec::new();
    for Database { name, series_limit: max, .. } in schema.databases.iter().filter(|it| it.series_limit != 0)
    {
        let object = Object::SeriesLimit { database: name.clone() };
        match target.database(name).map(|database| database.series_limit.max) {
            Some(0) if selects_points || schema.is_copy => {
                plan.push(Line::LeftOut, format!("{object}, because that database already exists"));
            }
            Some(0) | None => {
                plan.push(Line::Create, format!("{object}, {max}"));
                objects.push((object, Some(Command::SetSeriesLimit { database: name.clone(), max: *max })));
            }
            Some(kept) => {
                plan.extend(
                    Line::Keep,
                    (kept != *max).then(|| format!("{object} is {kept} instead of {max}")),
                );
                objects.push((object, None));
            }
        }
    }
    Objects(objects)
}
