// Unit tests that need no browser.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { load } from './load.mjs'

const [address, api, format, lineProtocol, importLines, timeRange] = await Promise.all(
  ['address', 'api', 'format', 'line-protocol', 'import/lines', 'time-range'].map(load),
)

test('a route round-trips through the URL and omits defaults', () => {
  const route = {
    page: 'explore',
    db: 'a&b',
    rp: 'week',
    refresh: '5s',
    q: 'SELECT "x"\nFROM m # 1',
    from: 'now-6h',
    to: 'now',
    view: 'table',
    node: '',
    find: '',
  }
  const text = address.serialize(route)
  assert.deepEqual(address.parse(text), route)
  assert.equal(address.serialize(address.parse('#health')), '#health')
  assert.equal(address.parse('').page, 'explore')
})

test('changing the database resets the retention policy', () => {
  address.route.value = address.parse('#explore?db=a&rp=week')
  assert.equal(address.link({ page: 'schema', db: 'a' }), '#schema?db=a&rp=week')
  assert.equal(address.link({ db: 'b' }), '#explore?db=b')
})

test('only a count of one has the singular', () => {
  assert.deepEqual(
    [0, 1, 1000].map(count => format.countOf(count, 'row')),
    ['0 rows', '1 row', '1,000 rows'],
  )
})

test('the interval is the smallest that fits the chart', () => {
  assert.equal(timeRange.stepFor(3_600_000, 400), 10)
  assert.equal(timeRange.stepFor(6 * 3_600_000, 300), 120)
  assert.equal(timeRange.stepFor(1000, 400), 1)
})

test('large integers are parsed without losing precision', () => {
  const read = api.parseExact
  assert.deepEqual(read('[[1,9007199254740993,-9007199254740993,9007199254740992]]'), [
    [1, 9007199254740993n, -9007199254740993n, 9007199254740992n],
  ])
  assert.deepEqual(read('["9007199254740993 in a text",12345678901234567]'), [
    '9007199254740993 in a text',
    12345678901234567n,
  ])
  assert.deepEqual(read('[1e300,1234567890123456.5]'), [1e300, 1234567890123456.5])
})

test('chunks merge within a statement but not across statements', () => {
  const chunk = (statement_id, host, values) =>
    JSON.stringify({
      results: [{ statement_id, series: [{ name: 'm', tags: { host }, columns: ['time', 'v'], values }] }],
    })
  const result = new api.ResultBuilder()
  for (const line of [
    chunk(0, 'a', [[1, 1]]),
    chunk(0, 'a', [[2, 2]]),
    chunk(0, 'b', [[1, 3]]),
    chunk(1, 'b', [[1, 4]]),
    '',
  ])
    result.addChunk(line)
  assert.deepEqual(
    result.series.map(series => series.values),
    [
      [
        [1, 1],
        [2, 2],
      ],
      [[1, 3]],
      [[1, 4]],
    ],
  )
  assert.equal(result.rows, 4)
  assert.throws(() => result.addChunk('{"results":[{"statement_id":0,"error":"no"}]}'), /no/)
})

test('identifiers and strings are quoted', () => {
  assert.equal(api.quoteIdent('a"b\\c'), '"a\\"b\\\\c"')
  assert.equal(api.quoteString("it's\n"), "'it\\'s\\n'")
})

test('numbers, durations and sizes are formatted compactly', () => {
  assert.deepEqual([0, 0.1234, 12.34, 1234.5, 29_900, 4.5e9, null].map(format.formatNumber), [
    '0',
    '0.123',
    '12.3',
    '1234.5',
    '29.9 k',
    '4.50 G',
    '–',
  ])
  assert.deepEqual([0.5, 4.6, 120, 90_000, 7_200_000, 40 * 864e5].map(format.formatDuration), [
    '500 µs',
    '4.6 ms',
    '120 ms',
    '2 min',
    '2 h',
    '40 days',
  ])
  assert.equal(format.formatBytes(1536), '1.5 KiB')
  assert.deepEqual(['168h0m0s', '1m1s', '250ms'].map(format.durationMs), [168 * 36e5, 61_000, 250])
})

test('invalid lines are reported with their reasons', () => {
  const reasons = text => lineProtocol.invalidLines(text).map(({ line, reason }) => [line, reason])
  assert.deepEqual(
    reasons('# a comment\nm,a\\ b=c\\,d v=1,w=2i,t="x, y=z",b=t 1\n\nm v=-1.5e3\nm v="two\nlines" 5'),
    [],
  )
  const invalid = reasons('m\n,a=b v=1\nm,a= v=1\nm v\nm v=x\nm v=1 now\nm v=1 1 2')
  assert.deepEqual(
    invalid.map(([line]) => line),
    [1, 2, 3, 4, 5, 6, 7],
  )
  assert.match(invalid[4][1], /invalid field value "x"/)
})

test('a line without a timestamp gets the time at which the server received it', () => {
  assert.equal(lineProtocol.withTimestamp('m v=1 5', 1000, 's'), 'm v=1 5')
  assert.equal(lineProtocol.withTimestamp('m v="a b"', 1797915880586, 'ns'), 'm v="a b" 1797915880586000000')
  assert.equal(lineProtocol.withTimestamp('m v=x', 1797915880586, 's'), 'm v=x 1797915880')
})

test('a string with line breaks is one line wherever a block ends', async () => {
  const point = `log s="${'a line\n'.repeat(1000)}" 1`
  const physicalLines = `${point}\n`.repeat(2000).split(/(?<=\n)/)
  async function* blocks() {
    for (let at = 0; at < physicalLines.length; at += 997) yield physicalLines.slice(at, at + 997).join('')
  }
  const groups = []
  for await (const group of importLines.readLines(blocks())) groups.push(group)
  assert.ok(groups.length > 2)
  assert.equal(groups.flat().length, 2000)
  assert.ok(groups.flat().every(({ text, number }, at) => text === point && number === 1 + 1001 * at))
})
