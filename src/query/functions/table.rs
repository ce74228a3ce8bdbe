//! The table of InfluxQL's functions. A name is looked up here, and nowhere else.

use std::ops::RangeInclusive;

use tidemark_influxql::ast::{CASE, CAST, Expr, IS_NULL};
use tidemark_model::FieldType;

use crate::error::{Result, bail};

/// How the rows of a function's result relate to those of its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// A number for each row.
    Math,
    /// A value for each row, which need not depend on any field.
    Row,
    /// One new value for each window.
    Aggregate,
    /// One of the points of each window.
    Selector,
    /// Several of the points or values of each window.
    Subset,
    /// One value for each window, [from consecutive points](super::counter) of each stored series.
    Counter,
    /// A sequence computed from the sequence of points or window results.
    Transformation,
}

/// The types that a function accepts as its first argument.
#[derive(Clone, Copy)]
enum Accepts {
    Any,
    Numbers,
    /// Numbers and booleans.
    Ordered,
    Strings,
}

/// The earlier input values that a result depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    Nothing,
    Previous,
    /// As many as the second argument says, including the current one.
    Period,
    All,
}

pub(crate) struct Signature {
    pub name: &'static str,
    pub class: Class,
    arguments: RangeInclusive<usize>,
    accepts: Accepts,
    /// `None` is the type of the first argument.
    pub result: Option<FieldType>,
    pub memory: Memory,
}

macro_rules! functions {
    ($($function:ident $name:tt, $class:ident($arguments:expr, $accepts:ident) $(-> $result:ident)?,
       $memory:ident;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub(crate) enum Function { $($function),* }

        static SIGNATURES: &[Signature] = &[$(Signature {
            name: $name,
            class: Class::$class,
            arguments: $arguments,
            accepts: Accepts::$accepts,
            result: [$(Some(FieldType::$result),)? None][0],
            memory: Memory::$memory,
        }),*];

        impl Function {
            pub(crate) fn named(name: &str) -> Option<Self> {
                match name { $($name => Some(Self::$function),)* _ => None }
            }
        }
    };
}

functions! {
    Abs "abs", Math(1..=1, Numbers), Nothing;
    Floor "floor", Math(1..=1, Numbers), Nothing;
    Ceil "ceil", Math(1..=1, Numbers), Nothing;
    Round "round", Math(1..=1, Numbers), Nothing;
    Pow "pow", Math(2..=2, Numbers), Nothing;
    Sin "sin", Math(1..=1, Numbers) -> Float, Nothing;
    Cos "cos", Math(1..=1, Numbers) -> Float, Nothing;
    Tan "tan", Math(1..=1, Numbers) -> Float, Nothing;
    Asin "asin", Math(1..=1, Numbers) -> Float, Nothing;
    Acos "acos", Math(1..=1, Numbers) -> Float, Nothing;
    Atan "atan", Math(1..=1, Numbers) -> Float, Nothing;
    Atan2 "atan2", Math(2..=2, Numbers) -> Float, Nothing;
    Exp "exp", Math(1..=1, Numbers) -> Float, Nothing;
    Log "log", Math(2..=2, Numbers) -> Float, Nothing;
    Ln "ln", Math(1..=1, Numbers) -> Float, Nothing;
    Log2 "log2", Math(1..=1, Numbers) -> Float, Nothing;
    Log10 "log10", Math(1..=1, Numbers) -> Float, Nothing;
    Sqrt "sqrt", Math(1..=1, Numbers) -> Float, Nothing;
    Case CASE, Row(0..=usize::MAX, Any), Nothing;
    DatePart "date_part", Row(2..=2, Any) -> Integer, Nothing;
    Cast CAST, Row(2..=2, Any), Nothing;
    Coalesce "coalesce", Row(1..=64, Any), Nothing;
    IsNull IS_NULL, Row(1..=1, Any) -> Boolean, Nothing;
    Now "now", Row(0..=0, Any) -> Integer, Nothing;
    DateTrunc "date_trunc", Row(2..=2, Any) -> Integer, Nothing;
    // It is checked and bound like a function of one row, but computed from the rows of the result.
    Lag "lag", Row(1..=1, Any), All;

    Count "count", Aggregate(1..=1, Any) -> Integer, Nothing;
    Sum "sum", Aggregate(1..=1, Numbers), Nothing;
    Mean "mean", Aggregate(1..=1, Numbers) -> Float, Nothing;
    Median "median", Aggregate(1..=1, Numbers) -> Float, Nothing;
    Mode "mode", Aggregate(1..=1, Any), Nothing;
    Spread "spread", Aggregate(1..=1, Numbers), Nothing;
    Stddev "stddev", Aggregate(1..=1, Numbers) -> Float, Nothing;
    Integral "integral", Aggregate(1..=2, Numbers) -> Float, Nothing;
    SumHll "sum_hll", Aggregate(1..=1, Any) -> String, Nothing;
    MergeHll "merge_hll", Aggregate(1..=1, Strings), Nothing;
    TimeOf "time_of", Aggregate(1..=1, Any) -> Integer, Nothing;
    Total "total", Aggregate(1..=1, Numbers) -> Float, Nothing;
    Shift "shift", Aggregate(2..=2, Any), All;
    // No statement can call these, because parsed names are lower case.
    AddMonths "ADD_MONTHS", Row(3..=3, Any) -> Integer, Nothing;
    Histogram "HISTOGRAM", Aggregate(1..=1, Numbers) -> String, Nothing;
    FloatSum "FLOAT_SUM", Aggregate(1..=1, Numbers) -> Float, Nothing;
    Segment "SEGMENT", Aggregate(1..=1, Numbers) -> String, Nothing;
    ScheduledIntegral "INTEGRAL", Counter(1..=2, Numbers) -> Float, Nothing;

    Min "min", Selector(1..=1, Ordered), Nothing;
    Max "max", Selector(1..=1, Ordered), Nothing;
    First "first", Selector(1..=1, Any), Nothing;
    Last "last", Selector(1..=1, Any), Nothing;
    Percentile "percentile", Selector(2..=2, Numbers), Nothing;
    Top "top", Subset(2..=usize::MAX, Numbers), Nothing;
    Bottom "bottom", Subset(2..=usize::MAX, Numbers), Nothing;
    Sample "sample", Subset(2..=2, Any), Nothing;
    Distinct "distinct", Subset(1..=1, Any), Nothing;

    Increase "increase", Counter(1..=3, Numbers) -> Float, Previous;
    Rate "rate", Counter(1..=4, Numbers) -> Float, Previous;
    TimeWeightedMean "time_weighted_mean", Counter(1..=2, Numbers) -> Float, Previous;
    TimeWeightedSum "time_weighted_sum", Counter(2..=3, Numbers) -> Float, Previous;

    CountHll "count_hll", Transformation(1..=1, Strings) -> Unsigned, Nothing;
    Derivative "derivative", Transformation(1..=2, Numbers) -> Float, Previous;
    NonNegativeDerivative "non_negative_derivative", Transformation(1..=2, Numbers) -> Float, Previous;
    Difference "difference", Transformation(1..=1, Numbers), Previous;
    NonNegativeDifference "non_negative_difference", Transformation(1..=1, Numbers), Previous;
    Elapsed "elapsed", Transformation(1..=2, Any) -> Integer, Previous;
    MovingAverage "moving_average", Transformation(2..=2, Numbers) -> Float, Period;
    CumulativeSum "cumulative_sum", Transformation(1..=3, Numbers), All;
    HoltWinters "holt_winters", Transformation(3..=3, Numbers) -> Float, All;
    HoltWintersWithFit "holt_winters_with_fit", Transformation(3..=3, Numbers) -> Float, All;
    Ema "exponential_moving_average", Transformation(2..=4, Numbers) -> Float, All;
    DoubleEma "double_exponential_moving_average", Transformation(2..=4, Numbers) -> Float, All;
    TripleEma "triple_exponential_moving_average", Transformation(2..=4, Numbers) -> Float, All;
    Trix "triple_exponential_derivative", Transformation(2..=4, Numbers) -> Float, All;
    Rsi "relative_strength_index", Transformation(2..=4, Numbers) -> Float, All;
    Momentum "chande_momentum_oscillator", Transformation(2..=4, Numbers) -> Float, All;
    Efficiency "kaufmans_efficiency_ratio", Transformation(2..=3, Numbers) -> Float, All;
    AdaptiveAverage "kaufmans_adaptive_moving_average", Transformation(2..=3, Numbers) -> Float, All;
}

impl Function {
    /// Returns the function and its arguments if `expr` calls one.
    pub(crate) fn of(expr: &Expr) -> Option<(Self, &[Expr])> {
        let Expr::Call(call) = expr else { return None };
        Some((Self::named(&call.name)?, &call.args))
    }

    pub(crate) fn signature(self) -> &'static Signature {
        &SIGNATURES[self as usize]
    }

    pub(crate) fn name(self) -> &'static str {
        self.signature().name
    }

    pub(crate) fn class(self) -> Class {
        self.signature().class
    }

    /// Returns whether the result depends on one row only.
    pub(crate) fn is_scalar(self) -> bool {
        matches!(self.class(), Class::Math | Class::Row)
    }

    /// Returns whether the function picks points, which other fields and tags may accompany.
    pub(crate) fn is_selector(self) -> bool {
        matches!(self.class(), Class::Selector | Class::Subset) && self != Self::Distinct
    }

    pub(crate) fn is_counter(self) -> bool {
        self.class() == Class::Counter
    }

    pub(crate) fn has_one_row_per_window(self) -> bool {
        matches!(self.class(), Class::Aggregate | Class::Selector | Class::Counter)
    }

    /// Returns whether the function reads the window before the time range, if its argument has windows.
    pub(crate) fn looks_back(self) -> bool {
        self.class() == Class::Transformation
            && !matches!(
                self,
                Self::CumulativeSum | Self::CountHll | Self::HoltWinters | Self::HoltWintersWithFit
            )
    }

    pub(crate) fn check_argument_count(self, count: usize) -> Result<()> {
        let expected = match self.signature().arguments.clone().into_inner() {
            (min, max) if (min..=max).contains(&count) => return Ok(()),
            (min, max) if min == max => min.to_string(),
            (min, usize::MAX) => format!("at least {min}"),
            (min, max) => format!("at least {min} but no more than {max}"),
        };
        bail!("invalid number of arguments for {}, expected {expected}, got {count}", self.name())
    }

    pub(crate) fn accepts(self, input: FieldType) -> bool {
        match self.signature().accepts {
            Accepts::Any => true,
            Accepts::Numbers => !matches!(input, FieldType::String | FieldType::Boolean),
            Accepts::Ordered => input != FieldType::String,
            Accepts::Strings => input == FieldType::String,
        }
    }
}
