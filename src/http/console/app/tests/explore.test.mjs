// The console in a real browser, against real servers: what people do with it.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, before, test } from 'node:test'
import { accessibilityProblems, closeBrowser, onPage, openPage, picture, startServer } from './support.mjs'
import { machines } from './data.mjs'

let data, empty, page
const on = test => onPage(() => page, test)
const query = (q, more = '') => `ui/#explore?db=telegraf&from=now-6h${more}&q=${encodeURIComponent(q)}`
const BY_REGION = 'SELECT mean(usage_user) FROM cpu WHERE time >= $from AND time < $to GROUP BY time($step), region'

before(async () => {
  ;[data, empty] = await Promise.all([startServer(), startServer()])
  await data.query('CREATE DATABASE telegraf')
  assert.deepEqual(await data.write('telegraf', machines(20, 6)), { status: 204, text: '' })
})
after(async () => {
  await Promise.all([data?.remove(), empty?.remove()])
  await closeBrowser()
})

test('an empty server shows its first chart after one click', on(async () => {
  page = await openPage({ extraHTTPHeaders: { Accept: 'text/html' } })
  await page.goto(empty.url)
  await page.getByText('No data yet').waitFor()
  await page.getByRole('button', { name: 'Write them and show me' }).click()
  await page.locator('.u-over').waitFor()
  await page.getByRole('button', { name: 'Nairobi' }).waitFor()
  await picture(page, 'first-chart')
}))

test('a query is written, completed and run by keyboard alone', on(async () => {
  page = await openPage()
  await page.goto(data.url + 'ui/')
  await page.locator('.tree details').first().waitFor()
  const choose = async (text, wanted) => {
    await page.keyboard.type(text)
    await page.locator('.cm-tooltip-autocomplete li[aria-selected]', { hasText: wanted }).waitFor()
    // The list takes no key in its first moment, so that it never swallows what was typed for the text.
    await page.waitForTimeout(120)
    await page.keyboard.press('Enter')
  }
  await page.keyboard.press('/')
  await choose('sel', 'SELECT')
  await choose(' mean(usage_us', 'usage_user')
  await choose(') from ', 'cpu')
  await choose(" where hostname = 'host_1", 'host_1')
  await page.keyboard.type(' AND time >= $from AND time < $to group by time($step)')
  await page.keyboard.press('Escape')
  await page.keyboard.press('Control+Enter')
  await page.locator('.u-over').waitFor()
  const asked = new URLSearchParams(new URL(page.url()).hash.split('?')[1]).get('q')
  assert.match(asked, /^SELECT mean\(usage_user\) from cpu where hostname = 'host_1\d*' AND time/)
}))

test('a mistake is marked where it stands', on(async () => {
  await page.goto(data.url + query('SELECT mean(usage_user)\nFORM cpu'))
  await page.getByRole('alert').filter({ hasText: 'found FORM' }).waitFor()
  assert.deepEqual(await page.locator('.cm-lintRange-error').allTextContents(), ['FORM'])
}))

test('dragging over the chart zooms, the address follows, and back returns', on(async () => {
  await page.goto(data.url + query(BY_REGION))
  await page.getByRole('button', { name: 'eu-west-1' }).waitFor()
  const box = await page.locator('.u-over').boundingBox()
  await page.mouse.move(box.x + 520, box.y + 130)
  await page.locator('.tip b').waitFor()
  await picture(page, 'explore')
  await page.mouse.move(box.x + 300, box.y + 100)
  await page.mouse.down()
  await page.mouse.move(box.x + 420, box.y + 120, { steps: 5 })
  await page.mouse.up()
  await page.waitForURL(/from=\d{13}&to=\d{13}/)
  await page.goBack()
  await page.waitForURL(/from=now-6h/)
}))

test('a table is shown and downloaded', on(async () => {
  await page.getByRole('tab', { name: 'Table' }).click()
  await page.locator('.grid td').first().waitFor()
  const [download] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click()])
  assert.match(readFileSync(await download.path(), 'utf8'), /^\uFEFFname,tags,time,mean\ncpu,region=/)
}))

test('in a spreadsheet texts stay texts', on(async () => {
  await data.query('CREATE DATABASE texts')
  await data.write('texts', 'm,host=-a s="=1+1",v=-5 1797915880586000000')
  await page.goto(`${data.url}ui/#explore?db=texts&view=table&q=${encodeURIComponent('SELECT host, s, v FROM m')}`)
  await page.getByRole('cell', { name: '=1+1' }).waitFor()
  const [download] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click()])
  assert.equal(readFileSync(await download.path(), 'utf8'), "\uFEFFname,tags,time,host,s,v\nm,,2026-12-22 05:04:40.586,'-a,'=1+1,-5\n")
}))

test('thousands of measurements do not weigh on a page', on(async () => {
  await data.query('CREATE DATABASE many')
  await data.write('many', Array.from({ length: 5000 }, (_, at) => `kind_${at},host=a value=${at}`).join('\n'))
  const elements = () => page.evaluate(() => document.querySelectorAll('*').length)
  await page.goto(data.url + 'ui/#explore?db=many')
  await page.getByText('Type to find others').waitFor()
  assert.ok((await elements()) < 3000)
  await page.getByLabel('Find a field or tag').fill('D_432')
  await page.locator('.tree summary', { hasText: 'kind_4321' }).waitFor()
  await page.goto(data.url + 'ui/#schema?db=many')
  await page.getByText('5,000 series in 5,000 measurements').waitFor()
  await page.getByText('The 100 with the most series').waitFor()
  assert.ok((await elements()) < 3000)
}))

test('on a phone nothing scrolls sideways', on(async () => {
  page = await openPage({ viewport: { width: 390, height: 844 }, deviceScaleFactor: 2, isMobile: true, hasTouch: true })
  await page.goto(data.url + query(BY_REGION))
  await page.locator('.u-over').waitFor()
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth))
  await picture(page, 'phone')
}))

/** Each page, and what shows that it is there. */
const PAGES = [
  ['explore?db=telegraf', '.preview .card b'], ['explore?db=telegraf&q=' + encodeURIComponent(BY_REGION), '.u-over'],
  ['explore?db=telegraf&view=table&q=' + encodeURIComponent(BY_REGION), '.grid td'], ['schema?db=telegraf', '.two meter'],
  ['queries', 'td code'], ['health', '.card b'], ['write', 'textarea'], ['manage', 'td b'],
]

test('no page is hard to use for anybody, in light and dark', on(async () => {
  const found = []
  for (const colorScheme of ['light', 'dark']) {
    page = await openPage({ colorScheme })
    for (const [address, shown] of PAGES) {
      await page.goto(`${data.url}ui/#${address}`)
      await page.locator(shown).first().waitFor()
      // Between the two nothing but the colours differs.
      const rules = colorScheme === 'dark' ? ['color-contrast'] : undefined
      found.push(...(await accessibilityProblems(page, `${address}, ${colorScheme}`, rules)))
    }
  }
  assert.deepEqual(found, [])
}))
