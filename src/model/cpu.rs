//! Selects the instruction set of hot loops at run time, so that one binary runs on every processor.
//!
//! [`dispatch!`](crate::dispatch) compiles an expression once for each instruction set. Only inlined code
//! gets the additional instructions, so the functions that it calls must be `#[inline(always)]`, or dispatch
//! again. Every instruction set must give the same results, bit for bit.
//!
//! Invariant: a value of type `Avx2` exists only if the processor has all the features that it enables.

/// Proof that the processor supports an instruction set.
pub trait InstructionSet: Copy {
    /// Whether one instruction compares vectors of 64-bit integers.
    const COMPARES_WIDE_INTEGERS: bool = true;

    /// Calls `work` from a function that is compiled for this instruction set.
    fn run<R>(self, work: impl FnOnce() -> R) -> R;
}

/// What every processor of the architecture has: SSE2 on x86-64, and NEON on arm64.
#[derive(Debug, Clone, Copy)]
pub struct Baseline;

impl InstructionSet for Baseline {
    const COMPARES_WIDE_INTEGERS: bool = !cfg!(target_arch = "x86_64");

    #[inline]
    fn run<R>(self, work: impl FnOnce() -> R) -> R {
        work()
    }
}

/// AVX2, FMA and the bit manipulation instructions of x86-64-v3.
#[cfg(target_arch = "x86_64")]
#[derive(Debug, Clone, Copy)]
pub struct Avx2(());

#[cfg(target_arch = "x86_64")]
macro_rules! implement_avx2 {
    ($($feature:tt),*) => {
        impl Avx2 {
            /// Tests and benchmarks set `TIDEMARK_NO_AVX2=1` to get `None`, unless the build requires AVX2.
            #[inline(always)]
            pub fn detect() -> Option<Self> {
                static IS_AVAILABLE: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
                    std::env::var_os("TIDEMARK_NO_AVX2").is_none_or(|value| value != "1")
                        $(&& is_x86_feature_detected!($feature))*
                });
                (cfg!(all($(target_feature = $feature),*)) || *IS_AVAILABLE).then_some(Self(()))
            }
        }

        impl InstructionSet for Avx2 {
            #[inline(always)]
            fn run<R>(self, work: impl FnOnce() -> R) -> R {
                #[inline]
                $(#[target_feature(enable = $feature)])*
                fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
                    work()
                }
                // SAFETY: `self` proves that the processor has these features.
                unsafe { with_avx2(work) }
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
implement_avx2!("avx2", "bmi1", "bmi2", "fma", "lzcnt", "popcnt");

/// Evaluates the body of a closure with the best [`InstructionSet`], which is its optional argument.
#[macro_export]
macro_rules! dispatch {
    (|| $body:expr) => {
        $crate::dispatch!(|_cpu| $body)
    };
    (|$cpu:ident| $body:expr) => {{
        #[cfg(target_arch = "x86_64")]
        let result = match $crate::cpu::Avx2::detect() {
            Some(avx2) => $crate::dispatch!(avx2, |$cpu| $body),
            None => $crate::dispatch!($crate::cpu::Baseline, |$cpu| $body),
        };
        #[cfg(not(target_arch = "x86_64"))]
        let result = $crate::dispatch!($crate::cpu::Baseline, |$cpu| $body);
        result
    }};
    ($instruction_set:expr, |$cpu:ident| $body:expr) => {{
        let $cpu = $instruction_set;
        $crate::cpu::InstructionSet::run(
            $cpu,
            #[inline(always)]
            || $body,
        )
    }};
}

/// Returns the name of the vector instructions in use.
pub fn vector_instructions() -> &'static str {
    cfg_select! {
        target_arch = "x86_64" => if Avx2::detect().is_some() { "avx2" } else { "sse2" },
        target_arch = "aarch64" => "neon",
        _ => "none",
    }
}
