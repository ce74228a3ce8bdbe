// Functions without a page.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { load } from './load.mjs'

const [address, api, format, lineProtocol, imports, timeRange] =
  await Promise.all(['address', 'api', 'format', 'line-protocol', 'import', 'time-range'].map(load))

test('an address holds the whole state and nothing that is usual', () => {
  const route = { page: 'explore', db: 'a&b', rp: 'week', refresh: '5s', q: 'SELECT "x"\nFROM m # 1', from: 'now-6h', to: 'now', view: 'table', node: '', find: '' }
  const text = address.print(route)
  assert.deepEqual(address.parse(text), route)
  assert.equal(address.print(address.parse('#health')), '#health')
  assert.equal(address.parse('').page, 'explore')
})

test('a retention policy does not follow to another database', () => {
  address.route.value = address.parse('#explore?db=a&rp=week')
  assert.equal(address.link({ page: 'schema', db: 'a' }), '#schema?db=a&rp=week')
  assert.equal(address.link({ db: 'b' }), '#explore?db=b')
})

test('a chart gets as many windows as it has room for', () => {
  assert.equal(timeRange.stepFor(3_600_000, 400), 10)
  assert.equal(timeRange.stepFor(6 * 3_600_000, 300), 120)
  assert.equal(timeRange.stepFor(1000, 400), 1)
})

test('integers keep all their digits', () => {
  const read = api.parseExact
  assert.deepEqual(read('[[1,9007199254740993,-9007199254740993,9007199254740992]]'), [[1, 9007199254740993n, -9007199254740993n, 9007199254740992n]])
  assert.deepEqual(read('["9007199254740993 in a text",12345678901234567]'), ['9007199254740993 in a text', 12345678901234567n])
  assert.deepEqual(read('[1e300,1234567890123456.5]'), [1e300, 1234567890123456.5])
})

test('chunks of a series are joined, and two statements stay two', () => {
  const chunk = (statement_id, host, values) => JSON.stringify({ results: [{ statement_id, series: [{ name: 'm', tags: { host }, columns: ['time', 'v'], values }] }] })
  const answer = new api.Joined()
  for (const line of [chunk(0, 'a', [[1, 1]]), chunk(0, 'a', [[2, 2]]), chunk(0, 'b', [[1, 3]]), chunk(1, 'b', [[1, 4]]), '']) answer.take(line)
  assert.deepEqual(answer.series.map(series => series.values), [[[1, 1], [2, 2]], [[1, 3]], [[1, 4]]])
  assert.equal(answer.rows, 4)
  assert.throws(() => answer.take('{"results":[{"statement_id":0,"error":"no"}]}'), /no/)
})

test('names and texts are quoted', () => {
  assert.equal(api.ident('a"b\\c'), '"a\\"b\\\\c"')
  assert.equal(api.text("it's\n"), "'it\\'s\\n'")
})

test('numbers and times are short', () => {
  assert.deepEqual([0, 0.1234, 12.34, 1234.5, 29_900, 4.5e9, null].map(format.short), ['0', '0.123', '12.3', '1234.5', '29.9 k', '4.50 G', '–'])
  assert.deepEqual([0.5, 4.6, 120, 90_000, 7_200_000, 40 * 864e5].map(format.span), ['500 µs', '4.6 ms', '120 ms', '2 min', '2 h', '40 days'])
  assert.equal(format.bytes(1536), '1.5 KiB')
  assert.deepEqual(['168h0m0s', '1m1s', '250ms'].map(format.durationMs), [168 * 36e5, 61_000, 250])
})

test('bad lines are told with their reasons', () => {
  const reasons = text => lineProtocol.badLines(text).map(({ line, reason }) => [line, reason])
  assert.deepEqual(reasons('# a word\nm,a\\ b=c\\,d v=1,w=2i,t="x, y=z",b=t 1\n\nm v=-1.5e3\nm v="two\nlines" 5'), [])
  const wrong = reasons('m\n,a=b v=1\nm,a= v=1\nm v\nm v=x\nm v=1 now\nm v=1 1 2')
  assert.deepEqual(wrong.map(([line]) => line), [1, 2, 3, 4, 5, 6, 7])
  assert.match(wrong[4][1], /"x" is no value/)
})

test('a line without a time gets the one of its coming', () => {
  assert.equal(lineProtocol.withTime('m v=1 5', 1000, 's'), 'm v=1 5')
  assert.equal(lineProtocol.withTime('m v="a b"', 1797915880586, 'ns'), 'm v="a b" 1797915880586000000')
  assert.equal(lineProtocol.withTime('m v=x', 1797915880586, 's'), 'm v=x 1797915880')
})

test('the headings of an export say where its lines go', () => {
  const headings = new imports.Headings({ db: 'other', policy: '' })
  const first = headings.read('# DDL\nCREATE DATABASE a\n# DML\n# CONTEXT-DATABASE: a\n# CONTEXT-RETENTION-POLICY:week\nm v=1\n# CONTEXT-DATABASE:b\nm v=2')
  assert.deepEqual(headings.statements, ['CREATE DATABASE a'])
  assert.deepEqual(first, [{ db: 'a', policy: 'week', lines: 'm v=1' }, { db: 'b', policy: '', lines: 'm v=2' }])
  assert.deepEqual(headings.read('m v=3'), [{ db: 'b', policy: '', lines: 'm v=3' }])
})
