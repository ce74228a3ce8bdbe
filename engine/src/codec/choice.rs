//! Helps an encoder to choose between encodings.

/// Keeps the shorter of `out[start..]` and the output of `encode`, preferring the former on a tie. An empty
/// candidate has declined, and loses.
pub(super) fn keep_shorter(start: usize, out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let middle = out.len();
    encode(out);
    let length = out.len() - middle;
    if length == 0 || (middle > start && length >= middle - start) {
        return out.truncate(middle);
    }
    out.copy_within(middle.., start);
    out.truncate(start + length);
}

/// Returns up to `count` of `values`, spread over all of them. The steps follow the golden ratio, because
/// equal steps could hit the same phase of a periodic series every time.
pub(super) fn sample<T: Copy>(values: &[T], count: usize) -> impl Iterator<Item = T> {
    let spread = move |nth: usize| match values.len() <= count {
        true => nth,
        false => ((u64::from((nth as u32).wrapping_mul(0x9e37_79b9)) * values.len() as u64) >> 32) as usize,
    };
    (0..count.min(values.len())).map(move |nth| values[spread(nth)])
}
