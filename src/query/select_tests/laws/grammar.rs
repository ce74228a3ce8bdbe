//! The expressions of generated statements.
//!
//! `|` separates the alternatives of a rule, and `{name}` refers to another rule. An alternative that starts
//! with `+` is an extension, and so must be one that refers to a rule with only extensions. `sample` is
//! absent because its result is random, and `holt_winters` because it is slow.

pub(super) fn rule(name: &str) -> &'static str {
    match name {
        // Expressions of points.
        "field" => "v|v|v|i|i|c|k|u",
        "part" => "'hour'|'hour'|'minute'|'dow'|'isodow'|'day'|'month'|'doy'|'week'|'quarter'|'year'",
        "unit" => "'hour'|'day'|'week'|'month'|'year'|'minute'",
        "number" => {
            "{field}|{field}|{field}|i / 4|i / k|u / 2|v * 2 + i|v / i|k % 3|abs(v)|sqrt(v)|floor(i / 2)\
             |pow(i, 2)|i::float|+coalesce(v, i, 0)|+coalesce(i, 0) / 2|+CAST(v AS integer)\
             |+CAST(i / 2 AS float)|+CAST(b AS integer)|+CASE WHEN {condition} THEN v ELSE i END\
             |+CASE WHEN {condition} THEN i / 2 END|+CASE s WHEN 'heat' THEN 1 WHEN 'cool' THEN -1 ELSE 0 END\
             |+v + date_part({part}, time)"
        }
        "other" => {
            "s|b|h|r|+coalesce(s, h, 'none')|+CAST(i AS string)|+CAST(i AS boolean)|+lag(s)|+lag(h)|+lag(b)\
             |+CASE WHEN v > 2 THEN 'high' ELSE 'low' END|+date_part({part}, time)|+date_trunc({unit}, time)\
             |+(now() - time) / 1s|+time - date_trunc('day', time)|+CASE WHEN v > 0 THEN time END"
        }
        "point" => "{number}|{number}|{number}|{number}|+lag({number})|+{field} - lag({field})",
        // InfluxQL truncates a quotient of integers in WHERE, so one appears only beside an extension.
        "condition" => {
            "v > 0|v < 6|i != 2|i >= 1|h != 'b'|r = 'y'|h =~ /[abd]/|s != 'off'|(v > 3 OR h = 'a')\
             |h IN ('a', 'b', 'e')|i NOT IN (0, 1)|+(i / 2 > 1 OR i IS NULL)|+v IS NOT NULL|+s IS NULL\
             |+coalesce(i, 5) > 0|+CAST(v AS integer) != 1|+date_part({part}, time) % 3 != 0\
             |+date_part('minute', time) < 40|+CASE WHEN b = true THEN i ELSE k END / 2 > 1"
        }
        "computed tag" => {
            "+floor(v / 4) * 4|+i % 2|+CASE WHEN v > 2 THEN 'high' ELSE 'low' END|+coalesce(s, 'none')|+r|+b\
             |+date_part('hour', time) % 2"
        }

        // Functions of points.
        "argument" => "{field}|{field}|{field}|+coalesce({number}, 1)|+i / 4|+v * i",
        "selector" => "first({field})|last({field})|min({field})|max({field})|percentile({field}, 60)",
        "statistic" => {
            "count({argument})|count(s)|sum({argument})|sum(i)|mean({argument})|mean(v)|median({field})\
             |mode(i)|spread({field})|stddev({field})|{selector}|{selector}\
             |+sum(CASE WHEN {condition} THEN 1 ELSE 0 END)"
        }
        "step" => "s = 'heat'|b = true|v > 2|h != 'a'|date_part('hour', time) < 7|s IS NULL OR i > 2",
        "counter" => {
            "+increase(c)|+increase(k)|+increase(c, 0.25)|+increase(k, {step})|+increase(c, 0.5, {step})\
             |+rate(c)|+rate(k, 1h)|+rate(c, 1m, 0.25, {step})|+time_weighted_mean({field})\
             |+time_weighted_mean(v, {age})|+time_weighted_sum({field}, 1h)|+time_weighted_sum(v, 1m, {age})"
        }
        "call" => "{statistic}|{statistic}|{statistic}|{statistic}|{statistic}|+{counter}",
        "aggregate" => {
            "{call}|{call}|{call}|{call}|{call}|sum(i) / count(i)|count(v) / count(k)|{call} + {call}\
             |sqrt({call})|round(sum(k) / 3)|count(distinct(i))|integral({field}, 1h)|+coalesce({call}, -1)\
             |+CASE WHEN {call} > 2.1 THEN 1 ELSE 0 END|+CASE WHEN count(v) = 0 THEN 1 END|+total({call})\
             |+sum(i) / total(sum(i))|+CAST(sum(i) / 4 AS integer)|+time_of({selector})\
             |+(now() - time_of({selector})) / 1s|+shift({statistic}, {length})"
        }
        "other aggregate" => {
            "last(s)|first(b)|mode(s)|count_hll(sum_hll(i))|+CASE WHEN max(v) > 4 THEN 'busy' ELSE 'ok' END\
             |+CAST(max(i) AS string)|+coalesce(last(s), 'none')"
        }
        "carried" => "mean(v)|median(i)|mode(i)|min(v)|max(k)|first(u)|last(c)|+time_weighted_mean(v)",
        "several rows" => "top({field}, 3)|bottom({field}, 2) AS x|top(v, h, 2)|distinct(i)|distinct(s)",
        "wildcard" => {
            "*|*|*::field|/^[vi]$/|mean(*)|count(*)|last(/^[vs]$/)|+mean(*) AS *|+max(*) AS *, last(*) AS *"
        }

        // Transformations of `{input}`, which is a field or a call.
        "transformation" => {
            "difference({input})|non_negative_difference({input})|derivative({input}, 1h)\
             |non_negative_derivative({input}, 1m)|cumulative_sum({input})|moving_average({input}, 2)\
             |moving_average({input}, 3)|elapsed({input}, 1s)|exponential_moving_average({input}, 2)\
             |difference({input}) / 2|+cumulative_sum({input}, {period})"
        }
        "of windows" => {
            "{transformation}|{transformation}|{transformation}|+lag({call})|+{call} - lag({call})\
             |+lag(sum(i) / count(i))|+shift({call}, {length})|+difference(sum(i) / count(i))\
             |+cumulative_sum(coalesce({call}, 1))|+date_part({part}, time) + count(v)"
        }

        "of m" => "mean(m.v)|sum(m.i)|count(m.v)|max(m.k)|last(m.i)|+increase(m.c)",
        "of n" => "mean(n.v)|sum(n.i)|count(n.i)|min(n.k)|+time_weighted_sum(n.v, 1h)",
        "joined" => {
            "+{of m} / {of n}|+sum(m.i) / count(n.i)|+{of m} - {of n}|+coalesce({of m}, {of n})|+{of m}\
             |+{of n}|+{of m} / total({of n})|+CASE WHEN {of m} > {of n} THEN 1 ELSE 0 END"
        }
        "join condition" => "m.v > 0|n.i != 2|r = 'y'|h != 'c'|+date_part({part}, time) % 3 != 0",

        // Clauses.
        "subquery" => {
            "(SELECT * FROM m GROUP BY *)|(SELECT v, i / 2 AS i, u, c, k, s, b FROM m GROUP BY h, r)\
             |(SELECT * FROM m WHERE {condition} GROUP BY * {direction} LIMIT 6)"
        }
        "subquery of windows" => {
            "(SELECT mean(v) AS v, sum(i) / count(i) AS i, max(u) AS u, last(c) AS c, count(k) AS k, \
             last(s) AS s, first(b) AS b FROM m GROUP BY {window}, * {fill})"
        }
        "tags" => "||h|h|r|h, r|h, r|*",
        "fill" => "|||fill(null)|fill(none)|fill(none)|fill(0)|fill(7)|fill(previous)|fill(linear)",
        "carry" => "+fill(carry)|+fill(carry, {age})",
        "test" => "> 1.1|< 5.1|!= 0|>= 0|IS NOT NULL|IS NULL",
        "direction" => "|ORDER BY time DESC",
        "sense" => "|ASC|DESC|DESC",
        "limits" => "LIMIT 1|LIMIT 3|LIMIT 8|LIMIT 4 OFFSET 1|OFFSET 2",
        "series limits" => "SLIMIT 1|SLIMIT 2|SLIMIT 3|SLIMIT 2 SOFFSET 1|SOFFSET 1",
        _ => panic!("unknown rule {name}"),
    }
}
