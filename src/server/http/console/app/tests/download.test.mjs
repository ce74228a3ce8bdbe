// Tests for downloading a result as CSV.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, before, test } from 'node:test'
import { load } from './load.mjs'
import { closeBrowser, openPage, startServer } from './support.mjs'

let server, page
const points = (db, count) => {
  const lines = Array.from({ length: count }, (_, at) => `m v=${at} ${1_700_000_000 + at}`)
  return server.write(db, lines.join('\n'), '&precision=s')
}

before(async () => {
  server = await startServer('max-row-limit = 10')
  page = await openPage({ timezoneId: 'America/New_York' })
  await server.query('CREATE DATABASE d; CREATE DATABASE gone')
  await Promise.all([points('d', 25), points('gone', 1)])
})
after(async () => {
  await server?.remove()
  await closeBrowser()
})

async function open(q) {
  await page.goto('about:blank')
  await page.goto(`${server.url}ui/#explore?db=d&view=table&q=${encodeURIComponent(q)}`)
  await page.locator('.grid td').first().waitFor()
}
const clickCsv = () => page.getByRole('button', { name: 'CSV' }).click()

async function download() {
  const [file] = await Promise.all([page.waitForEvent('download'), clickCsv()])
  const rows = readFileSync(await file.path(), 'utf8').trimEnd().split('\n').slice(1)
  return { name: file.suggestedFilename(), rows }
}

test('the file has all rows despite max-row-limit', async () => {
  await open('SELECT v FROM m')
  assert.equal((await download()).rows.length, 25)
})

test('the file has the times of the table, and its name has their zone', async () => {
  const months = "SELECT max(v) FROM m WHERE time >= '2023-11-01' AND time < '2023-12-01' GROUP BY time(1mo)"
  for (const [q, time, zone] of [
    ["SELECT v FROM m tz('Asia/Tokyo')", '2023-11-15 07:13:20', 'Asia-Tokyo'],
    [months, '2023-11-01 00:00:00', 'UTC'],
    ['SELECT v FROM m', '2023-11-14 17:13:20', 'America-New_York'],
  ]) {
    await open(q)
    await page.getByRole('cell', { name: time }).waitFor()
    const { name, rows } = await download()
    assert.deepEqual([name, rows[0].split(',')[2]], [`d (${zone}).csv`, time], q)
  }
})

test('a query that fails after its first rows saves no file', async () => {
  await open('SELECT v FROM m; SELECT v FROM gone..m; SELECT v FROM m')
  await server.query('DROP DATABASE gone')
  let downloads = 0
  page.on('download', () => downloads++)
  await clickCsv()
  await page.getByRole('alert').filter({ hasText: /Failed to download.*database not found/ }).waitFor()
  assert.equal(downloads, 0)
})

test('values that look like an error are not taken for one', async () => {
  const { findCsvError } = await load('download')
  const rows = '\uFEFFname,tags,time,error\nm,,1,a\n'
  for (const [csv, expected] of [
    ['\uFEFF', undefined],
    [rows, undefined],
    [rows + 'm,,2,"x\n\nerror\ntimeout"\n', undefined],
    [rows + 'm,,2,"x\n\nerror\n""timeout"""\n', undefined],
    ['\uFEFFerror\ntimeout\n', 'timeout'],
    [rows + 'm,,2,b\n'.repeat(200_000) + '\nerror\ntimeout\n', 'timeout'],
    [rows + '\nerror\n"a, ""b""\nc"\n\nerror\nnot executed\n', 'a, "b"\nc'],
  ])
    assert.equal(await findCsvError(new Blob([csv])), expected, csv.slice(-60))
})
