// Finds the gaps in a series, so that a chart does not draw a line through an outage.

/** The indexes of the first and last point of an unbroken run. */
export type Segment = [first: number, last: number]

/**
 * An interval between points is a gap if it exceeds this multiple of the usual interval. With 10 s between
 * points, one missing point (20 s) is not a gap, but two (30 s) are.
 */
const GAP_FACTOR = 2.5
/** The number of intervals on each side of a possible gap that determine the usual interval. */
const NEIGHBORS = 5

/** Returns the lower median, or 0 for no values. */
const median = (values: number[]) => Float64Array.from(values).sort()[(values.length - 1) >> 1] ?? 0

/**
 * Returns the time of the first point after each gap. A lasting change of interval, such as from 1 s to 10 s,
 * is not a gap.
 */
function gapEnds(times: number[]): Set<number> {
  const distinct = times.filter((time, at) => time !== times[at - 1])
  const intervals = distinct.slice(1).map((time, at) => time - distinct[at])
  const overall = median(intervals)
  const isGap = (at: number) => {
    if (intervals[at] <= overall * GAP_FACTOR) return false
    const sides = [
      intervals.slice(Math.max(0, at - NEIGHBORS), at),
      intervals.slice(at + 1, at + 1 + NEIGHBORS),
    ]
    // Ignore a side with fewer than two intervals, because a lone interval may itself be an outage.
    return sides.every(side => side.length < 2 || intervals[at] > median(side) * GAP_FACTOR)
  }
  return new Set(distinct.slice(1).filter((_, at) => isGap(at)))
}

/**
 * Splits a series at its nulls and wherever points are missing. `times` must ascend. `undefined` marks a time
 * that belongs only to other series, and is skipped.
 */
export function splitAtGaps(times: number[], values: (number | null | undefined)[]): Segment[] {
  const ends = gapEnds(times.filter((_, at) => values[at] !== undefined))
  const segments: Segment[] = []
  let open: Segment | null = null
  for (const [at, value] of values.entries()) {
    if (value === undefined) continue
    if (ends.delete(times[at]) || value === null) open = null
    if (value === null) continue
    if (open) open[1] = at
    else segments.push((open = [at, at]))
  }
  return segments
}
