// Unit tests for the Explore page's helpers. They need no browser.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { load } from './load.mjs'

// Use a time zone other than UTC, wherever the tests run.
process.env.TZ = 'Asia/Tokyo'

const [
  { axisRange, resolveTime, parseRange },
  { splitAtGaps },
  { expand },
  { toJson, sortedRows },
  history,
  { isRunnable },
] = await Promise.all(['time-range', 'segments', 'variables', 'rows', 'history', 'open-query'].map(load))

const NOW = Date.parse('2026-05-31T12:00Z')

function checkRange(text, isUtc, from, to = '2026-05-31T12:00Z') {
  const range = parseRange(text, isUtc, NOW)
  assert.deepEqual(
    range && [resolveTime(range.from, NOW), resolveTime(range.to, NOW)],
    [Date.parse(from), Date.parse(to)],
    text,
  )
}

test('durations with several units are parsed', () => {
  checkRange('90m', true, '2026-05-31T10:30Z')
  checkRange('1h30m', true, '2026-05-31T10:30Z')
  checkRange('Last 1 hour 30 min', true, '2026-05-31T10:30Z')
  checkRange('last 3 days', true, '2026-05-28T12:00Z')
  checkRange('3 months', true, '2026-02-28T12:00Z')
  checkRange('1y', true, '2025-05-31T12:00Z')
  checkRange('now-6h to now-3h', true, '2026-05-31T06:00Z', '2026-05-31T09:00Z')
  checkRange('now - 6h', true, '2026-05-31T06:00Z')
})

test('times without an offset follow the UTC setting', () => {
  checkRange('2026-05-01 to 2026-05-03 9:00', true, '2026-05-01T00:00Z', '2026-05-03T09:00Z')
  checkRange('2026-05-01 - 2026-05-03 9:00', false, '2026-04-30T15:00Z', '2026-05-03T00:00Z')
  checkRange('2026-05-01T02:00:00+02:00', false, '2026-05-01T00:00Z')
})

test('an ambiguous, invalid or empty range is rejected', () => {
  for (const text of [
    '',
    'soon',
    '5',
    '3M',
    '500ms',
    '2 moons',
    '1.5h',
    '1h30',
    '0m',
    '999999y',
    '05/01/2026',
    '2026-02-30',
    '2026-13-01',
    '2026-05-01 25:00',
    '2026-05-03 to 2026-05-01',
    '2026-05-01 to 2026-05-02 to 2026-05-03',
  ])
    assert.equal(parseRange(text, true, NOW), null, text)
})

test('the time axis follows the query and includes every row', () => {
  const axis = (from, to, rows, usesPicker = false) => axisRange({ from, to }, rows, usesPicker, 1000)
  assert.deepEqual(axis(null, null, [10, 20]), [10, 20])
  assert.deepEqual(axis(100, 200, [120, 150]), [100, 200])
  assert.deepEqual(axis(100, null, [120, 150]), [100, 1000])
  assert.deepEqual(axis(null, 200, [120, 150]), [120, 200])
  assert.deepEqual(axis(100, 200, [90, 250]), [90, 250])
  assert.deepEqual(axis(0, null, [990, 995]), [990, 995])
  assert.deepEqual(axis(0, 1000, [990, 995], true), [0, 1000])
  assert.deepEqual(axis(null, null, [0, 0]), [-30_000, 30_000])
})

test('a series is split at outages and nulls, but not at jitter', () => {
  const check = (times, expected, values = times) =>
    assert.deepEqual(
      splitAtGaps(times, values).map(segment => segment.map(at => times[at])),
      expected,
    )
  check([], [])
  check(
    [0, 1, 2, 27, 28, 29],
    [
      [0, 2],
      [27, 29],
    ],
  )
  check(
    [0, 1, 2, 3, 4, 30, 60],
    [
      [0, 4],
      [30, 30],
      [60, 60],
    ],
  )
  check(
    [0, 0, 0, 1, 1, 1, 2, 2, 2, 27, 27],
    [
      [0, 2],
      [27, 27],
    ],
  )
  check([0, 10, 21, 30, 50, 60], [[0, 60]])
  check([0, 1, 2, 3, 4, 5, 6, 7, 8, 18, 28, 38, 48, 58], [[0, 58]])
  check(
    [0, 1, 2, 3],
    [
      [0, 0],
      [2, 3],
    ],
    [5, null, 5, 5],
  )
  check([0, 1, 2, 3, 4], [[0, 4]], [5, undefined, 5, undefined, 5])
})

test('Grafana variables are expanded only where they are variables', () => {
  const { text, usesPicker, usesStep } = expand(
    'SELECT a / $__interval_ms / 2 FROM m WHERE ${timeFilter} GROUP BY time($__interval)',
  )
  assert.equal(text, 'SELECT a / $step_ms / 2 FROM m WHERE time >= $from AND time < $to GROUP BY time($step)')
  assert.ok(usesPicker && usesStep)
  const quoted = `SELECT "$interval" FROM m /* $to */ WHERE a = '$timeFilter' AND b =~ /$interval/ AND c = $timeFilters -- $step`
  assert.deepEqual(
    [expand(quoted).text, expand(quoted).usesPicker, expand(quoted).usesStep],
    [quoted, false, false],
  )
  assert.equal(
    expand(`WHERE a =~ /it's/ AND $interval AND b = ''`).text,
    `WHERE a =~ /it's/ AND $step AND b = ''`,
  )
})

test('an error position refers to the text before expansion', () => {
  const { mapErrorPosition } = expand('\nSELECT v FROM m\nWHERE $timeFilter GRUOP')
  assert.equal(mapErrorPosition('found GRUOP at line 2, char 36'), 'found GRUOP at line 3, char 19')
  assert.equal(mapErrorPosition('found v at line 1, char 8'), 'found v at line 2, char 8')
  assert.equal(mapErrorPosition('found AND at line 2, char 21'), 'found AND at line 3, char 7')
})

test('rows sort by value, with nulls last', () => {
  const sorted = (column, isDescending, values) =>
    sortedRows(
      values.map(value => [value]),
      0,
      { column, isDescending },
    ).flat()
  assert.deepEqual(sorted('v', false, [10, null, 2n ** 60n, 9, -1]), [-1, 9, 10, 2n ** 60n, null])
  assert.deepEqual(sorted('v', true, [9, null, 10]), [10, 9, null])
  assert.deepEqual(sorted('host', false, ['h10', 'h9']), ['h9', 'h10'])
  const times = [
    '2026-01-01T01:00:00+02:00',
    '2026-01-01T00:00:00Z',
    '2026-01-01T00:00:00.000000011Z',
    '2026-01-01T00:00:00.1Z',
  ]
  assert.deepEqual(sorted('time', false, times.toReversed()), times)
})

test('the JSON view is valid, exact and bounded', () => {
  const first = {
    name: 'm',
    tags: { host: 'a"' },
    columns: ['time', 'v'],
    values: [
      [1, 'x'],
      [2, null],
    ],
  }
  const series = [
    { statement: 0, ...first },
    { statement: 1, columns: ['v'], values: [[9007199254740993n], [5]] },
  ]
  assert.deepEqual(JSON.parse(toJson(series, 2)), { results: [{ statement_id: 0, series: [first] }] })
  assert.match(toJson(series, 3), /\[9007199254740993\]\n/)
  assert.equal(JSON.parse(toJson(series, 3)).results[1].series[0].values.length, 1)
})

test('query history is visible only to its owner', () => {
  const queriesOf = user => {
    history.openHistory(user)
    return history.queryHistory.value.map(entry => entry.q)
  }
  localStorage.setItem('tidemark-queries', '[{"q":"without an owner","db":"d","at":1}]')
  assert.deepEqual(queriesOf(null), ['without an owner'])
  assert.deepEqual(queriesOf('root'), [])
  history.addToHistory({ q: 'of root', db: 'd' })
  assert.deepEqual(queriesOf('root'), ['of root'])
  assert.deepEqual(queriesOf('eva'), [])
  assert.equal(localStorage.getItem('tidemark-queries'), null)
})

test('a truncated or redacted statement cannot be opened', () => {
  assert.deepEqual(['SELECT v FROM m', 'SELECT v FR…', 'SET PASSWORD FOR u = [REDACTED]'].map(isRunnable), [
    true,
    false,
    false,
  ])
})
