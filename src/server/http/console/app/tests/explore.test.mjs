// Browser tests for the Explore page, run against real servers.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, before, test } from 'node:test'
import {
  accessibilityProblems,
  closeBrowser,
  screenshotOnFailure,
  openPage,
  screenshot,
  startServer,
} from './support.mjs'
import { cpuPoints } from './data.mjs'

let server, emptyServer, page
const withPage = test => screenshotOnFailure(() => page, test)
const exploreUrl = (q, extraParams = '') =>
  `ui/#explore?db=telegraf&from=now-6h${extraParams}&q=${encodeURIComponent(q)}`
const BY_REGION =
  'SELECT mean(usage_user) FROM cpu WHERE time >= $from AND time < $to GROUP BY time($step), region'

before(async () => {
  ;[server, emptyServer] = await Promise.all([startServer(), startServer()])
  await server.query('CREATE DATABASE telegraf')
  assert.deepEqual(await server.write('telegraf', cpuPoints(20, 6)), { status: 204, text: '' })
})
after(async () => {
  await Promise.all([server?.remove(), emptyServer?.remove()])
  await closeBrowser()
})

test(
  'an empty server shows its first chart after one click',
  withPage(async () => {
    page = await openPage({ extraHTTPHeaders: { Accept: 'text/html' } })
    await page.goto(emptyServer.url)
    await page.getByText('No data yet').waitFor()
    await page.getByRole('button', { name: 'Write sample data' }).click()
    await page.locator('.u-over').waitFor()
    await page.getByRole('button', { name: 'Nairobi' }).waitFor()
    await screenshot(page, 'first-chart')
  }),
)

test(
  'a query can be completed and run with the keyboard',
  withPage(async () => {
    page = await openPage()
    await page.goto(server.url + 'ui/')
    await page.locator('.tree details').first().waitFor()
    const acceptCompletion = async (text, expected) => {
      await page.keyboard.type(text)
      await page.locator('.cm-tooltip-autocomplete li[aria-selected]', { hasText: expected }).waitFor()
      // The completion list ignores keys just after it opens, so that it does not intercept normal typing.
      await page.waitForTimeout(120)
      await page.keyboard.press('Enter')
    }
    await page.keyboard.press('/')
    await acceptCompletion('sel', 'SELECT')
    await acceptCompletion(' mean(usage_us', 'usage_user')
    await acceptCompletion(') from ', 'cpu')
    await acceptCompletion(" where hostname = 'host_1", 'host_1')
    await page.keyboard.type(' AND time >= $from AND time < $to group by time($step)')
    await page.keyboard.press('Escape')
    await page.keyboard.press('Control+Enter')
    await page.locator('.u-over').waitFor()
    const submitted = new URLSearchParams(new URL(page.url()).hash.split('?')[1]).get('q')
    assert.match(submitted, /^SELECT mean\(usage_user\) from cpu where hostname = 'host_1\d*' AND time/)
  }),
)

test(
  'a syntax error is underlined at its position',
  withPage(async () => {
    await page.goto(server.url + exploreUrl('SELECT mean(usage_user)\nFORM cpu'))
    await page.getByRole('alert').filter({ hasText: 'found FORM' }).waitFor()
    assert.deepEqual(await page.locator('.cm-lintRange-error').allTextContents(), ['FORM'])
  }),
)

test(
  'a likely mistake gets a hint, which does not blame the time range',
  withPage(async () => {
    const hint = page.getByRole('note').filter({ hasText: 'single quotes' })
    await page.goto(server.url + exploreUrl('SELECT usage_user FROM cpu WHERE hostname = "host_1"'))
    await hint.waitFor()
    await page.getByRole('heading', { name: 'No rows' }).waitFor()
    assert.equal(await page.locator('.error').count(), 0)
    assert.deepEqual(await accessibilityProblems(page), [])
    await screenshot(page, 'advice')
    await page.goto(server.url + exploreUrl("SELECT usage_user FROM cpu WHERE hostname = 'host_1'"))
    await page.locator('.u-over').waitFor()
    assert.equal(await hint.count(), 0)
  }),
)

test(
  'dragging zooms and updates the URL, and Back undoes it',
  withPage(async () => {
    await page.goto(server.url + exploreUrl(BY_REGION))
    await page.getByRole('button', { name: 'eu-west-1' }).waitFor()
    const box = await page.locator('.u-over').boundingBox()
    await page.mouse.move(box.x + 520, box.y + 130)
    await page.locator('.tip b').waitFor()
    await screenshot(page, 'explore')
    await page.mouse.move(box.x + 300, box.y + 100)
    await page.mouse.down()
    await page.mouse.move(box.x + 420, box.y + 120, { steps: 5 })
    await page.mouse.up()
    await page.waitForURL(/from=\d{13}&to=\d{13}/)
    await page.goBack()
    await page.waitForURL(/from=now-6h/)
  }),
)

test(
  'a result is shown as a table and downloads as CSV',
  withPage(async () => {
    await page.getByRole('tab', { name: 'Table' }).click()
    await page.locator('.grid td').first().waitFor()
    const [download] = await Promise.all([
      page.waitForEvent('download'),
      page.getByRole('button', { name: 'CSV' }).click(),
    ])
    assert.match(readFileSync(await download.path(), 'utf8'), /^\uFEFFname,tags,time,mean\ncpu,region=/)
  }),
)

test(
  'CSV export escapes strings that look like formulas',
  withPage(async () => {
    await server.query('CREATE DATABASE texts')
    await server.write('texts', 'm,host=-a s="=1+1",v=-5 1797915880586000000')
    const q = "SELECT host, s, v FROM m tz('UTC')"
    await page.goto(`${server.url}ui/#explore?db=texts&view=table&q=${encodeURIComponent(q)}`)
    await page.getByRole('cell', { name: '=1+1' }).waitFor()
    const [download] = await Promise.all([
      page.waitForEvent('download'),
      page.getByRole('button', { name: 'CSV' }).click(),
    ])
    assert.equal(
      readFileSync(await download.path(), 'utf8'),
      "\uFEFFname,tags,time,host,s,v\nm,,2026-12-22 05:04:40.586,'-a,'=1+1,-5\n",
    )
  }),
)

/** Returns whether the first line is drawn at each fraction of the plot's width. */
const isDrawnAt = fractions =>
  page.locator('.u-over').evaluate((over, fractions) => {
    const canvas = over.closest('.uplot').querySelector('canvas')
    return fractions.map(fraction => {
      const { data: pixels } = canvas
        .getContext('2d')
        .getImageData(over.offsetLeft + fraction * over.offsetWidth, over.offsetTop, 2, over.offsetHeight)
      // The line is teal, and the grid is gray.
      return pixels.some((red, at) => at % 4 === 0 && pixels[at + 3] > 100 && pixels[at + 1] - red > 60)
    })
  }, fractions)

async function open(db, q, extraParams = '') {
  await page.goto('about:blank')
  await page.goto(`${server.url}ui/#explore?db=${db}${extraParams}&q=${encodeURIComponent(q)}`)
}

/** Opens a chart and waits until uPlot has laid it out and painted it. */
async function openChart(...target) {
  await open(...target)
  await page.locator('.u-over').waitFor()
  await page.evaluate(() => new Promise(requestAnimationFrame))
}

const OLD_TIME_MS = Date.parse('2020-01-01T00:00Z')

test(
  'rows outside the picker range are plotted and zoomable',
  withPage(async () => {
    await server.query('CREATE DATABASE old')
    const minutes = Array.from({ length: 100 }, (_, at) => at).filter(at => at < 40 || at > 65)
    await server.write(
      'old',
      minutes.map(at => `m v=${at % 7} ${OLD_TIME_MS + at * 60_000}`).join('\n'),
      '&precision=ms',
    )
    await openChart('old', 'SELECT * FROM m LIMIT 100')
    assert.deepEqual(await isDrawnAt([0.02, 0.98]), [true, true])
    await openChart('old', "SELECT v FROM m WHERE time >= '2020-01-01' AND time < '2020-01-01T03:20:00Z'")
    assert.deepEqual(await isDrawnAt([0.02, 0.45, 0.6]), [true, true, false])
    await page.getByRole('button', { name: 'Zoom in' }).click()
    await page.getByRole('button', { name: 'Reset zoom' }).waitFor()
    await screenshot(page, 'own-range')
  }),
)

test(
  'an outage is drawn as a gap',
  withPage(async () => {
    const range = `&from=${OLD_TIME_MS}&to=${OLD_TIME_MS + 100 * 60_000}`
    await openChart(
      'old',
      'SELECT mean(v) FROM m WHERE time >= $from AND time < $to GROUP BY time($step) FILL(none)',
      range,
    )
    assert.deepEqual(await isDrawnAt([0.2, 0.5, 0.8]), [true, false, true])
    await open('old', '', range)
    await page.locator('.spark polyline').first().waitFor()
    assert.equal(await page.locator('.spark polyline').count(), 2)
  }),
)

test(
  'a query pasted from Grafana runs',
  withPage(async () => {
    await open(
      'telegraf',
      'SELECT mean("usage_user") FROM "autogen"."cpu" WHERE $timeFilter GROUP BY time($__interval), "region"::tag fill(null)',
    )
    await page.getByRole('button', { name: 'eu-west-1' }).waitFor()
    await screenshot(page, 'grafana')
    await open('telegraf', 'SELECT usage_user FROM cpu WHERE $timeFilter GRUOP BY region')
    await page.locator('.cm-lintRange-error', { hasText: /^GRUOP$/ }).waitFor()
  }),
)

test(
  'an empty view links to retention policies with data',
  withPage(async () => {
    await server.query(
      'CREATE DATABASE tiers; CREATE RETENTION POLICY week ON tiers DURATION 1w REPLICATION 1',
    )
    await server.write('tiers', `m,host=a load=1 ${Date.now() - 60_000}`, '&rp=week&precision=ms')
    await page.goto(server.url + 'ui/#schema?db=tiers')
    await page.getByRole('button', { name: 'Show week' }).click()
    await page.getByRole('link', { name: /^load/ }).click()
    await page.locator('.u-over').waitFor()
    await page.getByTitle('Plot load').waitFor()
    await page.getByLabel('Retention policy').selectOption('autogen (default)')
    await page.getByRole('button', { name: 'Show week' }).waitFor()
    await screenshot(page, 'policies')
  }),
)

async function runText(text) {
  await page.locator('.cm-content').click()
  await page.keyboard.press('Control+a')
  await page.keyboard.press('Backspace')
  await page.keyboard.insertText(text)
  await page.keyboard.press('Control+Enter')
}

test(
  'a comment does not hide a DROP from the confirmation',
  withPage(async () => {
    await server.query('CREATE DATABASE doomed')
    await open('telegraf', '/* x */ DROP DATABASE doomed')
    await page.getByRole('button', { name: /^Run/ }).click()
    await page.getByRole('dialog').getByRole('button', { name: 'Cancel' }).click()
    assert.match(JSON.stringify(await server.query('SHOW DATABASES')), /doomed/)
  }),
)

test(
  'keywords in a string literal do not block a query',
  withPage(async () => {
    await open('texts', "SELECT v FROM m WHERE host != 'into; drop password'", '&view=table')
    await page.getByRole('cell', { name: '-5' }).waitFor()
  }),
)

test(
  'auto-refresh keeps the sort order, and the JSON view works',
  withPage(async () => {
    await server.query('CREATE DATABASE live')
    await server.write('live', 'm v=10 1\nm v=9 2')
    await open('live', 'SELECT v FROM m', '&view=table')
    await page.getByTitle('Sort by v').click()
    await page.locator('.cm-content').click()
    await page.keyboard.type(' -- 1')
    await page.getByLabel('Auto-refresh').selectOption('1s')
    await server.write('live', 'm v=8 3')
    await page.getByRole('cell', { name: '8', exact: true }).waitFor()
    assert.deepEqual(await page.locator('.grid td.n').allTextContents(), ['8', '9', '10'])
    assert.equal(await page.locator('.cm-content').textContent(), 'SELECT v FROM m -- 1')
    await screenshot(page, 'table')
    await page.getByRole('tab', { name: 'JSON' }).click()
    const { results } = JSON.parse(await page.getByLabel('Result as JSON').textContent())
    assert.deepEqual(
      results[0].series[0].values.map(row => row[1]),
      [10, 9, 8],
    )
    await screenshot(page, 'json')
    await page.getByLabel('Auto-refresh').selectOption('')
  }),
)

test(
  'auto-refresh keeps the error of a failed statement',
  withPage(async () => {
    await server.query('CREATE DATABASE steady')
    await server.write('steady', 'm v=7 1')
    page = await openPage()
    await open('steady', 'SELECT v FROM m', '&view=table&refresh=1s')
    await page.getByRole('cell', { name: '7', exact: true }).waitFor()
    await runText('GRANT READ ON steady TO nobody')
    await page.getByRole('alert').filter({ hasText: 'user not found' }).waitFor()
    // A tick is skipped while a request is in flight, so the second one shows that the first has ended.
    await page.waitForResponse(/api\/parse/)
    await page.waitForResponse(/api\/parse/)
    assert.deepEqual(await page.getByRole('alert').allTextContents(), ['user not found'])
  }),
)

test(
  'a password in a comment stays out of the URL and history',
  withPage(async () => {
    await server.query('CREATE DATABASE remarks')
    await server.write('remarks', 'm v=7 1')
    page = await openPage()
    await open('remarks', '', '&view=table')
    await runText("/* CREATE USER u WITH PASSWORD 'hunter2'; */ SELECT v FROM m")
    await page.getByRole('cell', { name: '7', exact: true }).waitFor()
    assert.doesNotMatch(await page.evaluate(() => location.hash + JSON.stringify(localStorage)), /hunter2/)
  }),
)

test(
  'the DELETE confirmation warns about all retention policies',
  withPage(async () => {
    await server.query('CREATE DATABASE both; CREATE RETENTION POLICY week ON both DURATION 1w REPLICATION 1')
    await server.write('both', 'm v=1')
    await open('both', '', '&rp=week')
    await runText('DELETE FROM m')
    const title = await page.getByRole('dialog').getByRole('heading').textContent()
    await page.getByRole('button', { name: 'Confirm' }).click()
    await page.getByText('No rows returned').waitFor()
    assert.deepEqual(await server.query('SELECT v FROM autogen.m', { db: 'both' }), [{ statement_id: 0 }])
    assert.match(title, /every retention policy of both/)
  }),
)

test(
  'a file with rejected lines is not reported as imported',
  withPage(async () => {
    const fresh = await startServer()
    try {
      page = await openPage()
      await page.goto(fresh.url + 'ui/')
      await page
        .locator('input[type=file]')
        .setInputFiles({ name: 'a.txt', mimeType: 'text/plain', buffer: Buffer.from('m v=1 1\nm v= 2\n') })
      await page.getByRole('dialog').locator('button.main').click()
      assert.equal(await page.locator('.toast').textContent(), 'a.txt has rejected lines')
      await page.getByRole('listitem').filter({ hasText: '×' }).first().waitFor()
    } finally {
      await fresh.remove()
    }
  }),
)

test(
  'the DOM stays small with thousands of measurements',
  withPage(async () => {
    await server.query('CREATE DATABASE many')
    await server.write(
      'many',
      Array.from({ length: 5000 }, (_, at) => `kind_${at},host=a value=${at}`).join('\n'),
    )
    const elements = () => page.evaluate(() => document.querySelectorAll('*').length)
    await page.goto(server.url + 'ui/#explore?db=many')
    await page.getByText('Search to find others').waitFor()
    assert.ok((await elements()) < 3000)
    await page.getByLabel('Search fields and tags').fill('D_432')
    await page.locator('.tree summary', { hasText: 'kind_4321' }).waitFor()
    await page.goto(server.url + 'ui/#schema?db=many')
    await page.getByText('5,000 series in 5,000 measurements').waitFor()
    await page.getByText('100 measurements with the most series').waitFor()
    assert.ok((await elements()) < 3000)
  }),
)

test(
  'Explore does not scroll horizontally on a phone',
  withPage(async () => {
    page = await openPage({
      viewport: { width: 390, height: 844 },
      deviceScaleFactor: 2,
      isMobile: true,
      hasTouch: true,
    })
    await page.goto(server.url + exploreUrl(BY_REGION))
    await page.locator('.u-over').waitFor()
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth))
    await screenshot(page, 'phone')
  }),
)

/** Each page, with a selector that appears once it has loaded. */
const PAGES = [
  ['explore?db=telegraf', '.preview .card b'],
  ['explore?db=telegraf&q=' + encodeURIComponent(BY_REGION), '.u-over'],
  ['explore?db=telegraf&view=table&q=' + encodeURIComponent(BY_REGION), '.grid td'],
  ['schema?db=telegraf', '.two meter'],
  ['queries', 'td code'],
  ['health', '.card b'],
  ['cluster', '[aria-label=Nodes] td'],
  ['write', 'textarea'],
  ['manage', 'td b'],
]

test(
  'all pages pass accessibility checks in both themes',
  withPage(async () => {
    const problems = []
    for (const colorScheme of ['light', 'dark']) {
      page = await openPage({ colorScheme })
      for (const [target, readySelector] of PAGES) {
        await page.goto(`${server.url}ui/#${target}`)
        await page.locator(readySelector).first().waitFor()
        // The themes differ only in color, so check only contrast in the dark theme.
        const rules = colorScheme === 'dark' ? ['color-contrast'] : undefined
        problems.push(...(await accessibilityProblems(page, `${target}, ${colorScheme}`, rules)))
      }
    }
    assert.deepEqual(problems, [])
  }),
)
