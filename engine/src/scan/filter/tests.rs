use super::*;
use proptest::prelude::*;
use tidemark_model::{SeriesKey, series_key};

fn field(name: &str) -> Expr {
    Expr::Field(name.into())
}

fn tag(name: &str) -> Expr {
    Expr::Tag(name.into())
}

fn integer(value: i64) -> Expr {
    Expr::Literal(Value::Integer(value))
}

fn float(value: f64) -> Expr {
    Expr::Literal(Value::Float(value))
}

fn text(value: &str) -> Expr {
    Expr::Literal(Value::String(value.into()))
}

fn binary(left: Expr, op: BinaryOp, right: Expr) -> Expr {
    Expr::Binary { op, left: Box::new(left), right: Box::new(right) }
}

fn call(name: &str, arguments: Vec<Expr>) -> Expr {
    Expr::Call { name: name.into(), arguments }
}

/// Returns a four-row test column: f (float), i (integer), u (unsigned), b (boolean) or s (string). Each is
/// absent in one row.
fn column(name: &[u8]) -> Option<Column> {
    use Value::*;
    let text = |text: &str| Some(String(text.into()));
    let values: Vec<Option<Value>> = match name {
        b"f" => vec![Some(Float(1.0)), Some(Float(2.5)), None, Some(Float(-0.5))],
        b"i" => vec![Some(Integer(5)), None, Some(Integer(-7)), Some(Integer(0))],
        b"u" => vec![Some(Unsigned(5)), Some(Unsigned(u64::MAX)), Some(Unsigned(1)), None],
        b"b" => vec![Some(Boolean(true)), Some(Boolean(false)), None, Some(Boolean(true))],
        b"s" => vec![text("x"), text("yes"), text(""), None],
        _ => return None,
    };
    let field_type = values.iter().flatten().next().map(Value::field_type)?;
    let mut column = Column::empty(field_type);
    values.iter().for_each(|value| column.push(value.as_ref()));
    Some(column)
}

const TIMES: [i64; 4] = [10, 20, 30, 40];

fn specialize(expr: &Expr) -> (SeriesProgram, Vec<Option<Column>>, Program) {
    let program = Program::compile(expr, IntegerDivision::Integer).expect("failed to compile the expression");
    let key = SeriesKey::build(b"m", &[(b"host", b"a b"), (b"zone", b"eu")]).0;
    let columns = program.fields().iter().map(|name| column(name)).collect();
    (program.for_series(&|name| series_key::tag_value(&key, name)), columns, program)
}

#[track_caller]
fn assert_selects(expr: Expr, expected: [bool; 4]) {
    let (program, columns, _) = specialize(&expr);
    let columns: Vec<Option<&Column>> = columns.iter().map(Option::as_ref).collect();
    let actual = program.select(&TIMES, &columns);
    assert_eq!((0..4).map(|row| actual.get(row)).collect::<Vec<_>>(), expected, "{expr:?}");
}

#[track_caller]
fn assert_evaluates_to(expr: Expr, expected: [Option<Value>; 4]) {
    let (program, columns, compiled) = specialize(&expr);
    let refs: Vec<Option<&Column>> = columns.iter().map(Option::as_ref).collect();
    let actual = program.evaluate(&TIMES, &refs);
    assert_eq!((0..4).map(|row| actual.get(row)).collect::<Vec<_>>(), expected, "{expr:?}");
    let types: Vec<_> = columns.iter().map(|column| column.as_ref().map(Column::field_type)).collect();
    if let Some(field_type) = compiled.result_type(&types) {
        assert_eq!(actual.field_type(), field_type, "{expr:?}");
    }
}

#[test]
fn comparisons_follow_type_rules() {
    use BinaryOp::*;
    const F: bool = false;
    const T: bool = true;
    assert_selects(binary(field("f"), Greater, integer(0)), [T, T, F, F]);
    assert_selects(binary(field("i"), LessEqual, float(0.0)), [F, F, T, T]);
    assert_selects(binary(field("i"), Equal, field("u")), [T, F, F, F]);
    assert_selects(binary(field("i"), Less, field("u")), [F, F, T, F]);
    assert_selects(binary(field("u"), Greater, integer(-1)), [T, T, T, F]);
    assert_selects(binary(field("f"), Equal, field("i")), [F, F, F, F]);
    assert_selects(binary(field("b"), NotEqual, Expr::Literal(Value::Boolean(true))), [F, T, F, F]);
    assert_selects(binary(field("s"), Equal, text("x")), [T, F, F, F]);
    assert_selects(binary(field("s"), NotEqual, text("x")), [F, T, T, F]);
    assert_selects(binary(Expr::Time, GreaterEqual, integer(30)), [F, F, T, T]);
    // Comparisons of incompatible types or missing fields are false, even for `!=`.
    assert_selects(binary(field("f"), NotEqual, text("x")), [F, F, F, F]);
    assert_selects(binary(field("s"), Equal, field("f")), [F, F, F, F]);
    assert_selects(binary(field("s"), Less, text("z")), [F, F, F, F]);
    assert_selects(binary(field("nope"), NotEqual, integer(1)), [F, F, F, F]);
}

#[test]
fn logical_operators_treat_non_booleans_as_false() {
    use BinaryOp::*;
    let big = || binary(field("f"), Greater, integer(2));
    assert_selects(binary(big(), Or, field("b")), [true, true, false, true]);
    assert_selects(binary(big(), And, binary(tag("host"), Equal, text("a b"))), [false, true, false, false]);
    assert_selects(binary(big(), And, binary(tag("host"), Equal, text("c"))), [false; 4]);
    assert_selects(binary(big(), Or, binary(tag("none"), Equal, text(""))), [true; 4]);
    assert_selects(binary(field("i"), And, Expr::Literal(Value::Boolean(true))), [false; 4]);
    assert_selects(Expr::Literal(Value::Boolean(true)), [true; 4]);
    assert_selects(field("i"), [false; 4]);
}

#[test]
fn patterns_match_strings_and_tags() {
    let matches = |left: Expr, pattern: &str, negated| Expr::Matches {
        left: Box::new(left),
        pattern: pattern.into(),
        negated,
    };
    assert_selects(matches(field("s"), "^y", false), [false, true, false, false]);
    assert_selects(matches(field("s"), "^y", true), [true, false, true, false]);
    assert_selects(matches(field("f"), ".*", false), [false; 4]);
    assert_selects(matches(field("f"), "x", true), [false; 4]);
    assert_selects(matches(tag("zone"), "e|f", false), [true; 4]);
    assert_selects(matches(tag("none"), "^$", false), [true; 4]);
    assert!(Program::compile(&matches(field("s"), "(", false), IntegerDivision::Integer).is_err());
}

#[test]
fn arithmetic_follows_type_rules_and_never_fails() {
    use BinaryOp::*;
    let ints = |values: [Option<i64>; 4]| values.map(|value| value.map(Value::Integer));
    let floats = |values: [Option<f64>; 4]| values.map(|value| value.map(Value::Float));
    assert_evaluates_to(binary(field("i"), Divide, integer(2)), ints([Some(2), None, Some(-3), Some(0)]));
    assert_evaluates_to(binary(integer(7), Divide, field("i")), ints([Some(1), None, Some(-1), Some(0)]));
    assert_evaluates_to(binary(field("i"), Modulo, integer(4)), ints([Some(1), None, Some(-3), Some(0)]));
    assert_evaluates_to(binary(field("i"), Modulo, integer(0)), ints([Some(0), None, Some(0), Some(0)]));
    assert_evaluates_to(
        binary(field("f"), Divide, integer(0)),
        floats([Some(0.0), Some(0.0), None, Some(0.0)]),
    );
    assert_evaluates_to(binary(field("f"), Add, field("i")), floats([Some(6.0), None, None, Some(-0.5)]));
    assert_evaluates_to(
        binary(integer(i64::MAX), Add, field("i")),
        ints([Some(i64::MIN + 4), None, Some(i64::MAX - 7), Some(i64::MAX)]),
    );
    assert_evaluates_to(
        binary(field("u"), Add, integer(1)),
        [Some(6), Some(0), Some(2), None].map(|value| value.map(Value::Unsigned)),
    );
    assert_evaluates_to(binary(field("i"), BitAnd, integer(4)), ints([Some(4), None, Some(0), Some(0)]));
    assert_evaluates_to(binary(field("f"), BitAnd, integer(4)), [None, None, None, None]);
    assert_evaluates_to(binary(field("s"), Add, integer(4)), [None, None, None, None]);
    assert_evaluates_to(
        binary(field("b"), BitXor, Expr::Literal(Value::Boolean(true))),
        [Some(false), Some(true), None, Some(false)].map(|value| value.map(Value::Boolean)),
    );
    assert_selects(binary(binary(field("f"), Modulo, integer(0)), Equal, integer(0)), [false; 4]);
}

#[test]
fn integer_division_in_select_list_returns_float() {
    let expr = binary(field("i"), BinaryOp::Divide, integer(2));
    let program = Program::compile(&expr, IntegerDivision::Float).expect("failed to compile the expression");
    let column = column(b"i");
    let actual = program.for_series(&|_| None).evaluate(&TIMES, &[column.as_ref()]);
    assert_eq!(actual.get(0), Some(Value::Float(2.5)));
    assert_eq!(program.result_type(&[Some(FieldType::Integer)]), Some(FieldType::Float));
}

#[test]
fn math_functions_work_on_numbers() {
    let floats = |values: [Option<f64>; 4]| values.map(|value| value.map(Value::Float));
    assert_evaluates_to(call("abs", vec![field("f")]), floats([Some(1.0), Some(2.5), None, Some(0.5)]));
    assert_evaluates_to(call("round", vec![field("f")]), floats([Some(1.0), Some(3.0), None, Some(-1.0)]));
    assert_evaluates_to(
        call("abs", vec![field("i")]),
        [Some(5), None, Some(7), Some(0)].map(|value: Option<i64>| value.map(Value::Integer)),
    );
    assert_evaluates_to(call("abs", vec![integer(-3)]), [3; 4].map(|value| Some(Value::Integer(value))));
    assert_evaluates_to(
        call("pow", vec![field("i"), integer(2)]),
        floats([Some(25.0), None, Some(49.0), Some(0.0)]),
    );
    assert_evaluates_to(call("sqrt", vec![field("s")]), [None, None, None, None]);
    assert_selects(
        binary(call("log", vec![integer(8), integer(2)]), BinaryOp::Greater, float(2.9)),
        [true; 4],
    );
    assert!(Program::compile(&call("abs", vec![]), IntegerDivision::Integer).is_err());
    assert!(Program::compile(&call("mean", vec![field("f")]), IntegerDivision::Integer).is_err());
}

#[test]
fn tag_conditions_are_evaluated_once_per_series() {
    let match_series = |expr: Expr| {
        let program =
            Program::compile(&expr, IntegerDivision::Integer).expect("failed to compile the expression");
        program.match_series(&|name| (name == b"host").then_some(Cow::Borrowed(b"a".as_slice())))
    };
    let tag_equals = |name: &str, value: &str| binary(tag(name), BinaryOp::Equal, text(value));
    let high = || binary(field("f"), BinaryOp::Greater, integer(2));
    assert!(matches!(match_series(tag_equals("host", "a")), SeriesMatch::All));
    assert!(matches!(
        match_series(binary(tag_equals("host", "b"), BinaryOp::And, high())),
        SeriesMatch::None
    ));
    assert!(matches!(match_series(binary(tag_equals("host", "a"), BinaryOp::Or, high())), SeriesMatch::All));
    let SeriesMatch::Rows(rows) = match_series(binary(tag_equals("host", "a"), BinaryOp::And, high())) else {
        panic!("expected a per-row condition");
    };
    assert!(matches!(rows.root, Node::Binary { op: BinaryOp::Greater, .. }), "the tag test is folded away");
    assert!(rows.may_pass(&|_| Some((0.0, 3.0))));
    assert!(!rows.may_pass(&|_| Some((0.0, 2.0))));
    assert!(rows.may_pass(&|_| None));
}

proptest! {
    #[test]
    fn block_pruning_never_drops_a_matching_row(
        values in prop::collection::vec(-5i64..5, 1..20),
        literal in -6i64..6,
        op in prop::sample::select(vec![
            BinaryOp::Equal, BinaryOp::NotEqual, BinaryOp::Less,
            BinaryOp::LessEqual, BinaryOp::Greater, BinaryOp::GreaterEqual,
        ]),
        swapped: bool,
    ) {
        let (left, right) =
            if swapped { (integer(literal), field("v")) } else { (field("v"), integer(literal)) };
        let program = Program::compile(&binary(left, op, right), IntegerDivision::Integer);
        let program = program.expect("failed to compile the expression").for_series(&|_| None);
        let times: Vec<i64> = (0..values.len() as i64).collect();
        let min = *values.iter().min().expect("no values were generated") as f64;
        let max = *values.iter().max().expect("no values were generated") as f64;
        let column = Column { data: ColumnData::Integer(values), present: None };
        let passed = program.select(&times, &[Some(&column)]).count();
        prop_assert!(passed == 0 || program.may_pass(&|_| Some((min, max))));
    }
}
