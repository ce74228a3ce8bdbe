// Browser tests for the file import. The shell's tests run the same table of cases, and describe its format:
// see `tests/integration/tools/import_cases.rs`.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, before, test } from 'node:test'
import { gzipSync } from 'node:zlib'
import {
  accessibilityProblems,
  closeBrowser,
  openPage,
  screenshot,
  screenshotOnFailure,
  startServer,
} from './support.mjs'

const CASES = JSON.parse(
  readFileSync(new URL('../../../../../../tests/integration/cases/import.json', import.meta.url), 'utf8'),
)
const EXPORT =
  '# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z\n# DDL\n' +
  'CREATE DATABASE d WITH NAME autogen\nCREATE DATABASE d WITH NAME other\n' +
  '# DML\n# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:autogen\nm v=1 1700000000000000000\n' +
  '# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:other\nm v=2 1700000000000000000\n'

let server, page
const withPage = test => screenshotOnFailure(() => page, test)

before(async () => {
  ;[server, page] = await Promise.all([startServer(), openPage()])
})
after(async () => {
  await server?.remove()
  await closeBrowser()
})

const dialog = () => page.getByRole('dialog')
const rows = async (q, db = 'd') => (await server.query(q, { db, epoch: 'ns' }))[0].series?.[0].values ?? []

/** Drops the database `d`, runs `statements`, and opens the Write page. */
async function prepare(statements = '', route = 'write?db=d') {
  await server.query(`CREATE DATABASE scratch; DROP DATABASE d; ${statements}`)
  await page.unrouteAll()
  await page.goto('about:blank')
  await page.goto(`${server.url}ui/#${route}`)
}

const choose = content =>
  page
    .locator('input[type=file]')
    .setInputFiles({ name: 'data.txt', mimeType: '', buffer: Buffer.from(content) })

/** Confirms the dialog unless the file is refused, and returns the toast and the page's text at the end. */
async function finish() {
  const toast = page.locator('.toast')
  await dialog().or(toast).waitFor()
  if (await dialog().isVisible()) await dialog().locator('button.main').click()
  return `${await toast.innerText()}\n${await page.locator('main').innerText()}`
}

async function importFile(content) {
  await choose(content)
  return finish()
}

/** Answers write requests with `respond`, or passes them on if it returns nothing. Returns their bodies. */
async function interceptWrites(respond) {
  const bodies = []
  await page.route('**/write?*', route => {
    const response = respond(bodies.push(route.request().postData()), bodies.at(-1))
    return response ? route.fulfill(response) : route.continue()
  })
  return bodies
}

function fileContents({ parts, repeat = 1, encoding, gzip }) {
  const encode = text =>
    encoding === 'utf-16be' ? Buffer.from(text, 'utf16le').swap16() : Buffer.from(text, encoding)
  const texts = Array.from({ length: repeat }, (_, at) => parts.map(part => part.replaceAll('{n}', at + 1)))
  return Buffer.concat(texts.flat().map(text => (gzip ? gzipSync(encode(text)) : encode(text))))
}

test(
  'an export is imported on an empty server, although the sample is in milliseconds',
  withPage(async () => {
    await page.goto(server.url + 'ui/')
    await page.getByText('No data yet').waitFor()
    assert.match(await importFile(EXPORT), /^Imported data.txt/)
    assert.deepEqual(await rows('SELECT v FROM m'), [[17e17, 1]])
    assert.deepEqual(await rows('SELECT v FROM other.m'), [[17e17, 2]])
  }),
)

for (const { name, before, rejected, refusal, expect, ...file } of CASES)
  test(
    name,
    withPage(async () => {
      await prepare(before)
      const text = await importFile(fileContents(file))
      for (const [q, expected] of Object.entries(expect)) assert.deepEqual(await rows(q), expected, q)
      const count = `${rejected?.toLocaleString('en')} ${rejected === 1 ? 'line' : 'lines'}`
      const summary = rejected ? `\n${count} rejected` : 'Imported data.txt'
      assert.ok(text.includes(refusal ?? summary), text)
    }),
  )

test(
  'another database is written only if the user chooses it',
  withPage(async () => {
    const policy = 'CREATE RETENTION POLICY p ON scratch DURATION INF REPLICATION 1'
    await prepare('CREATE DATABASE d; ' + policy, 'write?db=scratch&rp=p')
    const file =
      '# DDL\nCREATE DATABASE d\nALTER RETENTION POLICY autogen ON d DURATION 30d DEFAULT\n' +
      'CREATE RETENTION POLICY week ON d DURATION 7d REPLICATION 1 DEFAULT\n' +
      '# DML\n# CONTEXT-DATABASE:d\nm v=1 1700000000000000000\n'
    await choose(file)
    await dialog().getByText('You selected scratch, but the file names d.').waitFor()
    await dialog().getByText('-- the retention policy already exists').waitFor()
    await screenshot(page, 'import')
    assert.deepEqual(await accessibilityProblems(page, 'import'), [])
    await dialog().getByRole('button', { name: 'Cancel' }).click()
    assert.deepEqual([await rows('SHOW SERIES'), (await rows('SHOW RETENTION POLICIES')).length], [[], 1])
    await choose(file)
    await dialog().getByRole('button', { name: 'Import into d' }).click()
    await page.getByText('1 line written').waitFor()
    assert.deepEqual(await rows('SELECT v FROM m'), [[17e17, 1]])
  }),
)

test(
  'a policy that appears while the dialog is open is kept',
  withPage(async () => {
    await prepare()
    await choose('# DDL\nCREATE DATABASE d\nALTER RETENTION POLICY autogen ON d DURATION 1w\n')
    await dialog().waitFor()
    await server.query('CREATE DATABASE d')
    assert.match(await finish(), /skipped: the retention policy already exists/)
    assert.equal((await rows('SHOW RETENTION POLICIES'))[0][1], '0s')
  }),
)

test(
  'the dialog warns about dates in 1970, and creates a missing database',
  withPage(async () => {
    await prepare()
    await choose('m v=1 1700000000\n')
    await dialog().getByText('CREATE DATABASE "d"').waitFor()
    await dialog().getByText('Check the precision').waitFor()
    await dialog().getByLabel('Precision').selectOption('s')
    await dialog().getByText('is 2023-11-1').waitFor()
    await finish()
    assert.deepEqual(await rows('SELECT v FROM m'), [[17e17, 1]])
  }),
)

const POINT = 'm v=1 1700000000000000000\n'
test(
  'the dialog shows a last line that may be cut off, which can still be imported',
  withPage(async () => {
    await prepare('CREATE DATABASE d')
    await choose(POINT + 'm v=2 17000')
    await dialog().waitFor()
    assert.match(await dialog().innerText(), /The file may be cut off[^]*line 2,[^]*\nm v=2 17000\n/)
    assert.deepEqual(await accessibilityProblems(page, 'cut off'), [])
    assert.deepEqual(await rows('SHOW SERIES'), [])
    assert.match(await finish(), /^Imported data.txt/)
    assert.deepEqual(await rows('SELECT v FROM m'), [
      [17000, 2],
      [17e17, 1],
    ])
  }),
)

for (const [name, content, shown] of [
  ['a line break', POINT, null],
  ['a comment', POINT + '# end', null],
  ['a statement', POINT + '# DDL\nCREATE DATABASE d', null],
  ['a point that spans lines', POINT + 'm s="a\nb" 17', 'm s="a\nb" 17'],
  ['a long point', `m s="${'a'.repeat(1000)}" 17`, `…${'a'.repeat(296)}" 17`],
  ['a point in UTF-16', Buffer.from(POINT + 'm v=2 17', 'utf16le'), 'm v=2 17'],
  ['a point in gzip', gzipSync(POINT + 'm v=2 17'), 'm v=2 17'],
])
  test(
    `a file that ends with ${name} ${shown ? 'may be' : 'is not'} cut off`,
    withPage(async () => {
      await prepare('CREATE DATABASE d')
      await choose(content)
      await dialog().waitFor()
      const line = dialog().locator('.notice', { hasText: 'may be cut off' }).locator('pre')
      assert.deepEqual(await line.allInnerTexts(), shown ? [shown] : [])
    }),
  )

const MANY_LINES = 'm v=1 1\n'.repeat(20_000)
for (const [name, content, message] of [
  ['invalid UTF-8', Buffer.from(MANY_LINES + 'm,t=\xfc v=1', 'latin1'), /Line 20001 [^]* -raw -database d/],
  ['truncated gzip', gzipSync(MANY_LINES).subarray(0, -4), /gzip data is damaged[^]*tidemark -host/],
  ['truncated UTF-16', Buffer.from(MANY_LINES, 'utf16le').subarray(0, -1), /UTF-16 text is truncated/],
  ['a missing policy', MANY_LINES + '# CONTEXT-RETENTION-POLICY:p\nm v=1', /no retention policy p/],
])
  test(
    `${name} at the end of a file is refused before anything is written`,
    withPage(async () => {
      await prepare('CREATE DATABASE d')
      assert.match(await importFile(content), message)
      assert.deepEqual(await rows('SHOW SERIES'), [])
    }),
  )

const BUSY = { status: 503, json: { error: 'timeout' } }
for (const [name, content, respond, expectedBodies, message] of [
  ['lines with timestamps are resent', 'm v=1 1', n => n === 1 && BUSY, ['m v=1 1', 'm v=1 1'], /^Imported/],
  ['lines without timestamps are not resent', 'm v=1', () => BUSY, ['m v=1'], /may have been written/],
  [
    'a batch that is too large is sent in halves',
    'm v=1 1\nm v=2 2',
    (_, body) => body.includes('v=2') && { status: 413, json: { error: 'too large' } },
    ['m v=1 1\nm v=2 2', 'm v=1 1', 'm v=2 2'],
    /1 line written[^]*1 × too large \(first at line 2\)/,
  ],
  [
    'rejected lines have their numbers in the file',
    '# DML\nm s="a\nb" 1\n\nm v=x 2\nm v=y 3',
    () => ({ status: 400, json: { error: '', rejected: [{ error: 'invalid boolean', lines: [3, 4] }] } }),
    ['m s="a\nb" 1\nm v=x 2\nm v=y 3'],
    /1 line written[^]*2 × invalid boolean \(first at line 5\)/,
  ],
  [
    'a rejection without a list of lines is not given an exact count',
    'm v=1 1\nm v=x 2',
    () => ({ status: 400, json: { error: 'partial write' } }),
    ['m v=1 1\nm v=x 2'],
    /Up to 2 lines rejected/,
  ],
])
  test(
    name,
    withPage(async () => {
      await prepare('CREATE DATABASE d')
      const bodies = await interceptWrites(respond)
      assert.match(await importFile(content), message)
      assert.deepEqual(bodies, expectedBodies)
    }),
  )
