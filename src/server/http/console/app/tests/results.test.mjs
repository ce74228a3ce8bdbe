// Browser tests for the views of a result, deleting its rows, and the states of the sidebar.
import assert from 'node:assert/strict'
import { after, before, test } from 'node:test'
import { accessibilityProblems, closeBrowser, openPage, screenshot, startServer } from './support.mjs'

let server, page
const write = async (db, lines, parameters) =>
  assert.deepEqual(await server.write(db, lines, parameters), { status: 204, text: '' })

before(async () => {
  server = await startServer()
  page = await openPage({ timezoneId: 'America/New_York' })
  await server.query('CREATE DATABASE d; CREATE DATABASE e WITH NAME x; CREATE DATABASE empty')
  await server.query('CREATE RETENTION POLICY p ON e DURATION INF REPLICATION 1')
  await server.query('CREATE RETENTION POLICY p ON d DURATION INF REPLICATION 1')
  const [january, february] = ['2024-01-15T00:00Z', '2024-02-15T01:00Z'].map(Date.parse)
  await write('d', `kwh,site=a v=30,s="x" ${january}\nkwh,site=b v=-10 ${february}`, '&precision=ms')
})
after(async () => {
  await server?.remove()
  await closeBrowser()
})

async function open(q, parameters = 'db=d') {
  await page.goto('about:blank')
  await page.goto(`${server.url}ui/#explore?${parameters}&q=${encodeURIComponent(q)}`)
}
const click = name => page.getByRole('button', { name }).click()
const failsWith = hasText => page.getByRole('alert').filter({ hasText }).waitFor()
const stored = async source =>
  (await server.query(`SELECT v FROM ${source} ORDER BY v`))[0].series?.[0].values.map(row => row[1]) ?? []

test('each result opens in the view that suits it, in its time zone', async () => {
  const months =
    "SELECT sum(v) FROM kwh WHERE time >= '2024-01-01' AND time < '2024-03-01' GROUP BY time(1mo)"
  for (const [q, view, expected] of [
    ["SELECT v, s FROM kwh WHERE v > 0 tz('Asia/Tokyo')", '.grid', '2024-01-15 09:00:00 30 x'],
    [months, '.bars', '2024-01-01 30 2024-02-01 -10'],
    [`${months} tz('Asia/Tokyo')`, '.bars', '2024-01-01 30 2024-02-01 -10'],
    ["SELECT sum(v) FROM kwh GROUP BY date_part('hour', time)", '.bars', '0 30 1 -10'],
    ['SELECT count(v) FROM kwh GROUP BY floor(v / 20) * 20 AS bucket', '.bars', '-20 1 20 1'],
    ['SELECT max(v) FROM kwh GROUP BY site ORDER BY max', '.bars', 'b -10 a 30'],
  ]) {
    await open(q)
    assert.equal((await page.locator(`${view} tbody`).innerText()).trim().replace(/\s+/g, ' '), expected, q)
  }
  const extents = bars => bars.map(({ style }) => `${style.marginLeft} ${style.width}`)
  assert.deepEqual(await page.locator('.track div').evaluateAll(extents), ['0% 25%', '25% 75%'])
  assert.deepEqual(await accessibilityProblems(page), [])
  await screenshot(page, 'bars')

  await open("SELECT v, s FROM kwh WHERE v > 0 tz('Asia/Tokyo')")
  await page.getByRole('tab', { name: 'Chart' }).click()
  const plot = page.locator('.u-over')
  await plot.hover()
  const { x, y, width, height } = await plot.boundingBox()
  for (let top = 5; top < height && !(await page.locator('.tip').isVisible()); top += 15)
    await page.mouse.move(x + width / 2, y + top)
  assert.match(await page.locator('.tip').textContent(), /01-15 09:00:00/)
})

test('only the rows in the table are deleted', async () => {
  const lines = String.raw`m,host=a v=900,other=1 1700000000000000001
m,host=a v=1 1700000000000000000
m,host=a,disk=b v=2,disk="field" 1700000000000000001
m v=901 1700000000000000000
m,host=it's\ "é"\n;--,a"b=x\\y,__proto__=z v=902 -1
m,constructor=c v=3 1`
  await write('e', lines)
  await write('e', 'm,host=a,other=tag v=900 5\nm,host=a v=900 1700000000000000001', '&rp=p')
  await open("SELECT v FROM e..m WHERE v >= 900 AND time < $to tz('Asia/Tokyo')", 'db=d&rp=p&view=table')
  await click('Delete rows')
  assert.match(await page.getByRole('dialog').innerText(), /3 points from e[^]*All fields[^]*:20\.000000001/)
  assert.deepEqual(await accessibilityProblems(page), [])
  await screenshot(page, 'delete-rows')
  await click('Cancel')
  assert.equal((await stored('e..m')).length, 6)
  await click('Delete rows')
  await click('Confirm')
  await page.locator('.empty').waitFor()
  assert.deepEqual(await stored('e..m'), [1, 2, 3])
  assert.deepEqual(await stored('e.p.m'), [900, 900])
})

test('rows that are stale or cannot be named are not deleted', async () => {
  await write('d', Buffer.from('m v=900 1\nbytes,h=\xff v=1 1\nclock,Time=x v=1 1', 'latin1'))
  for (const [q, reason] of [
    ['SELECT max(v) FROM m', 'stored fields'],
    ['SELECT v FROM bytes', 'UTF-8'],
    ['SELECT v FROM clock', 'tag named Time'],
  ]) {
    await open(q, 'db=d&view=table')
    await click('Delete rows')
    await failsWith(reason)
  }
  await open('SELECT v FROM m WHERE v > 100', 'db=d&view=table')
  await click('Delete rows')
  await page.getByRole('dialog').waitFor()
  await write('d', 'm,new=tag v=1 1')
  await click('Confirm')
  await failsWith('changed during the review')
  await write('d', 'm v=901 1')
  await click('Delete rows')
  await failsWith('rows have changed')
  assert.deepEqual(await stored('d..m'), [1, 901])
})

test('the sidebar tells loading and failure from an empty database', async () => {
  let release
  const released = new Promise(resolve => (release = resolve))
  await page.route('**/query', async route => {
    if (!route.request().postData().includes('MEASUREMENTS')) return route.fallback()
    await released
    await route.fulfill({ status: 503, json: { error: 'overloaded' } })
  })
  const shows = text => page.locator('.tree').getByText(text).waitFor()
  await open('', 'db=empty')
  await shows('Loading')
  release()
  await shows('Failed to load measurements: overloaded')
  await page.unroute('**/query')
  await click('Retry')
  await shows('No measurements')
})

test('the SELECT extensions are completed', async () => {
  await open('')
  await page.locator('.cm-content').click()
  for (const [text, hasText] of [
    ['SELECT time_o', 'time_of'],
    ['SELECT CAST(v AS uns', 'unsigned'],
    ["SELECT date_trunc('mon", "'month'"],
    ['SELECT v FROM m sord', 'SORDER'],
  ]) {
    await page.keyboard.press('Control+a')
    await page.keyboard.press('Backspace')
    await page.keyboard.type(text)
    await page.locator('.cm-tooltip-autocomplete li[aria-selected]', { hasText }).waitFor()
  }
})
