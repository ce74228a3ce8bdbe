// Browser tests for the pages other than Explore, and for privileges, restarts, proxies and clusters.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import http from 'node:http'
import { after, before, test } from 'node:test'
import {
  accessibilityProblems,
  closeBrowser,
  freePort,
  screenshotOnFailure,
  openPage,
  screenshot,
  startServer,
} from './support.mjs'
import { cpuPoints } from './data.mjs'

let server, authServer, page
const withPage = test => screenshotOnFailure(() => page, test)
const ROOT = { u: 'root', p: 'grüße' }

before(async () => {
  ;[server, authServer] = await Promise.all([
    startServer('[coordinator]\nlog-queries-after = "1ns"'),
    startServer('auth-enabled = true'),
  ])
  await server.query('CREATE DATABASE telegraf')
  await server.write('telegraf', cpuPoints(5, 1))
})
after(async () => {
  await Promise.all([server?.remove(), authServer?.remove()])
  await closeBrowser()
})

const dialog = () => page.getByRole('dialog')
const confirm = () => dialog().getByRole('button', { name: 'Confirm' }).click()

test(
  'the first admin is created and stays logged in on reload',
  withPage(async () => {
    page = await openPage()
    await page.goto(authServer.url + 'ui/')
    await page.getByText('Create the first admin user').waitFor()
    await page.getByLabel('Username').fill(ROOT.u)
    await page.getByLabel('Password').fill(ROOT.p)
    await page.keyboard.press('Enter')
    await page.getByText('No data yet').waitFor()
    await page.reload()
    await page.getByText('No data yet').waitFor()
    assert.deepEqual(await page.context().cookies(), [])
    await page.getByRole('button', { name: 'Log out' }).click()
    await page.getByLabel('Username').fill(ROOT.u)
    await page.getByLabel('Password').fill('wrong')
    await page.keyboard.press('Enter')
    await page.getByRole('alert').filter({ hasText: 'Invalid username or password' }).waitFor()
    assert.deepEqual(await accessibilityProblems(page, 'login'), [])
  }),
)

test(
  'a non-admin sees only permitted databases and pages',
  withPage(async () => {
    await authServer.query(
      "CREATE DATABASE open; CREATE DATABASE secret; CREATE USER eva WITH PASSWORD 'e'; GRANT READ ON open TO eva",
      ROOT,
    )
    await page.getByLabel('Username').fill('eva')
    await page.getByLabel('Password').fill('e')
    await page.keyboard.press('Enter')
    await page.getByLabel('Database').first().waitFor()
    assert.deepEqual(await page.getByLabel('Database').first().locator('option').allTextContents(), ['open'])
    assert.equal(await page.getByRole('link', { name: 'Manage' }).count(), 0)
    await page.goto(authServer.url + 'ui/#health')
    await page.getByText('Healthy', { exact: true }).waitFor()
    await page.goto(authServer.url + 'ui/#queries')
    await page.getByRole('heading', { name: 'History' }).waitFor()
    assert.equal(await page.getByRole('heading', { name: 'Top queries' }).count(), 0)
  }),
)

async function logIn(user, password) {
  await page.getByLabel('Username').fill(user)
  await page.getByLabel('Password').fill(password)
  await page.keyboard.press('Enter')
  await page.getByRole('navigation').waitFor()
}

test(
  'a read-only user can list running queries',
  withPage(async () => {
    await page.goto(authServer.url + 'ui/#queries')
    const response = await page.waitForResponse(response =>
      response.request().postData()?.includes('SHOW+FULL+QUERIES'),
    )
    assert.equal(response.status(), 200)
  }),
)

test(
  'a write-only user sees no error after a write',
  withPage(async () => {
    await authServer.query("CREATE USER sensor WITH PASSWORD 's'; GRANT WRITE ON secret TO sensor", ROOT)
    page = await openPage()
    await page.goto(authServer.url + 'ui/#write')
    await logIn('sensor', 's')
    await page.getByLabel('Points in line protocol').fill('salaries amount=1')
    await page.getByRole('button', { name: /^Write/ }).click()
    await page.getByText('Written to secret').waitFor()
    await page.locator('button.big:enabled').waitFor()
    assert.deepEqual(await page.getByRole('alert').allTextContents(), [])
  }),
)

test(
  'a token is shown once, logs in, and stops working when it is dropped',
  withPage(async () => {
    await authServer.query("CREATE USER meter WITH PASSWORD 'm'", ROOT)
    page = await openPage({ permissions: ['clipboard-read', 'clipboard-write'] })
    await page.goto(authServer.url + 'ui/#manage')
    await logIn(ROOT.u, ROOT.p)
    await page.getByLabel('meter can only append to secret').click()
    await dialog().getByText('GRANT APPEND ON "secret" TO "meter"').waitFor()
    await confirm()
    await page.locator('[aria-label="meter can only append to secret"]:checked').waitFor()

    await page.getByLabel('New token user').selectOption('meter')
    await page.getByLabel('New token name').fill('hall 1')
    await page.getByLabel('New token lifetime').fill('30d')
    await page.getByRole('button', { name: 'Create token' }).click()
    await dialog().getByText('CREATE TOKEN "hall 1" FOR "meter" WITH DURATION 30d').waitFor()
    await confirm()
    await page.getByRole('button', { name: 'Copy token' }).click()
    await page.getByText('Token copied').waitFor()
    const secret = await page.evaluate(() => navigator.clipboard.readText())
    assert.match(secret, /^tmk_[0-9a-f]{48}$/)
    const row = page.getByRole('row').filter({ hasText: 'hall 1' })
    assert.match(await row.textContent(), /^meterhall 1(20\d\d-\d\d-\d\d [\d:]{8}){2}Drop token$/)
    assert.deepEqual(await accessibilityProblems(page, 'tokens'), [])
    const stored = await page.evaluate(() => JSON.stringify([location.href, localStorage, sessionStorage]))
    assert.ok(!stored.includes(secret))
    await page.reload()
    await row.waitFor()
    assert.ok(!(await page.content()).includes(secret))

    const device = await openPage()
    await device.goto(authServer.url + 'ui/#write')
    await device.getByLabel('Password or token').fill(secret)
    await device.keyboard.press('Enter')
    await device.getByLabel('Points in line protocol').fill('salaries amount=2')
    await device.getByRole('button', { name: /^Write/ }).click()
    await device.getByText('Written to secret').waitFor()

    await page.getByRole('button', { name: 'Drop token hall 1 of meter' }).click()
    await confirm()
    await page.getByText('No tokens.').waitFor()
    await device.reload()
    await device.getByLabel('Password or token').fill(secret)
    await device.keyboard.press('Enter')
    await device.getByRole('alert').filter({ hasText: 'Invalid or expired token' }).waitFor()

    await page.goto(authServer.url + 'ui/#queries')
    await page.getByRole('row').filter({ hasText: /^meter1/ }).waitFor()
  }),
)

test(
  'no query, history or schema survives a logout',
  withPage(async () => {
    page = await openPage()
    await page.goto(authServer.url + 'ui/#explore?db=secret')
    await logIn(ROOT.u, ROOT.p)
    await page.getByTitle('Plot amount').click()
    await page.getByRole('tab', { name: 'Table' }).waitFor()
    await Promise.all([page.waitForEvent('load'), page.getByRole('button', { name: 'Log out' }).click()])
    await page.getByLabel('Password').waitFor()
    assert.deepEqual(await page.evaluate(() => [location.hash, localStorage.length, sessionStorage.length]), [
      '',
      0,
      0,
    ])
    await logIn('eva', 'e')
    await page.goto(authServer.url + 'ui/#explore?db=secret')
    await page.locator('option', { hasText: 'secret' }).waitFor({ state: 'attached' })
    assert.doesNotMatch(await page.locator('main').textContent(), /salaries/)
  }),
)

test(
  'opening a link never runs a modifying statement',
  withPage(async () => {
    page = await openPage()
    await page.goto(`${server.url}ui/#explore?q=${encodeURIComponent('CREATE DATABASE by_link')}`)
    await page.getByText('Review it, then click Run').waitFor()
    assert.doesNotMatch(JSON.stringify(await server.query('SHOW DATABASES')), /by_link/)
    await page.getByRole('button', { name: /^Run/ }).click()
    await page.getByText('No rows returned').waitFor()
    assert.match(JSON.stringify(await server.query('SHOW DATABASES')), /by_link/)
    await server.query('DROP DATABASE by_link')
    // Navigating back to the link must not run it either.
    await page.goto(server.url + 'ui/#health')
    await page.goBack()
    await page.getByText('Review it, then click Run').waitFor()
    assert.doesNotMatch(JSON.stringify(await server.query('SHOW DATABASES')), /by_link/)
  }),
)

test(
  'Schema shows cardinality and links to charts',
  withPage(async () => {
    await page.goto(server.url + 'ui/#schema?db=telegraf')
    await page.getByText('5 series in 1 measurement').waitFor()
    await page.getByLabel('Values of hostname').waitFor()
    await page.getByLabel('Size of cpu').waitFor()
    await screenshot(page, 'schema')
    await page.getByRole('link', { name: /^usage_user/ }).click()
    await page.locator('.u-over').waitFor()
  }),
)

/**
 * Starts a query whose response exceeds the socket buffers, so that it runs until it is read on any machine.
 * Returns the response and the query's row. The page may also list other queries, such as its own.
 */
async function startUnreadQuery(alias) {
  await server.query('CREATE DATABASE slow')
  await server.write(
    'slow',
    Array.from({ length: 2000 }, (_, at) => `text s="${'ab'.repeat(300)}" ${at + 1}`).join('\n'),
  )
  const q = `SELECT s AS ${alias} FROM ${Array(40).fill('text').join(', ')}`
  const unread = await fetch(server.url + 'query', {
    method: 'POST',
    headers: { 'Accept-Encoding': 'identity' },
    body: new URLSearchParams({ q, db: 'slow', chunked: 'true' }),
  })
  const section = page.locator('section', { has: page.getByRole('heading', { name: 'Running queries' }) })
  return { unread, row: section.getByRole('row').filter({ hasText: `SELECT s AS ${alias} ` }) }
}

test(
  'a running query is listed and can be killed',
  withPage(async () => {
    await page.goto(server.url + 'ui/#queries')
    await page.getByText('No running queries').waitFor()
    await page.getByText('SHOW RETENTION POLICIES ON').first().waitFor()
    const { unread, row } = await startUnreadQuery('message')
    await row.locator('.sender').getByText('127.0.0.1').waitFor()
    await screenshot(page, 'queries')
    await row.getByRole('button', { name: 'Kill query' }).click()
    await confirm()
    await page.getByText('No running queries').waitFor()
    assert.match((await unread.text()).slice(-200), /query interrupted/)
  }),
)

test(
  'a finished query cannot be killed while it stays listed',
  withPage(async () => {
    const { unread, row } = await startUnreadQuery('finished')
    await row.getByRole('button', { name: 'Kill query', disabled: false }).waitFor()
    // The row stays until the page's clock moves on.
    const now = await page.evaluate(() => Date.now())
    await page.evaluate(now => (Date.now = () => now), now)
    await unread.body.cancel()
    await row.getByRole('button', { name: 'Kill query', disabled: true }).waitFor()
    await page.reload()
  }),
)

test(
  'a top query opens with its literals',
  withPage(async () => {
    await server.query("SELECT max(processes) FROM cpu WHERE hostname = 'host_3'", { db: 'telegraf' })
    await page.goto(server.url + 'ui/#queries?view=table')
    await page.getByLabel('Period').selectOption('Last hour')
    await page
      .getByRole('row')
      .filter({ hasText: 'SELECT max(processes) FROM cpu WHERE hostname = ?' })
      .getByRole('link', { name: 'Open' })
      .click()
    await page.getByRole('cell', { name: '103', exact: true }).waitFor()
  }),
)

test(
  'Health shows metrics and recent warnings',
  withPage(async () => {
    await page.goto(server.url + 'ui/#health')
    await page.getByText('Healthy', { exact: true }).waitFor()
    await page.getByText('slow query').first().waitFor()
    await page
      .getByText(/^[\d.]+ [GT]iB/)
      .first()
      .waitFor()
    await screenshot(page, 'health')
  }),
)

test(
  'invalid lines are reported while typing',
  withPage(async () => {
    await page.goto(server.url + 'ui/#write?db=telegraf')
    await page.getByLabel('Points in line protocol').fill('m v=1\nm v')
    await page.getByText('Line 2: field "v" needs a key and a value').waitFor()
  }),
)

test(
  'a mistyped database is not created without confirmation',
  withPage(async () => {
    await page.goto(server.url + 'ui/#write?db=telegraf')
    await page.getByLabel('Database').fill('telegarf')
    await page.getByLabel('Points in line protocol').fill('m v=1')
    await page.getByRole('button', { name: 'Write and explore' }).click()
    await dialog().getByRole('button', { name: 'Cancel' }).click()
    await page.locator('button.big:enabled').waitFor()
    assert.doesNotMatch(JSON.stringify(await server.query('SHOW DATABASES')), /telegarf/)
    await page.getByLabel('Database').fill('telegraf')
  }),
)

test(
  'a rejected line can be edited and retried',
  withPage(async () => {
    const time = Date.now() - 60_000
    const { status } = await server.write(
      'telegraf',
      `cpu,hostname=host_9,region=here usage_user="much" ${time}\ncpu,hostname=host_9 usage_user= ${time}`,
      '&precision=ms',
    )
    assert.equal(status, 400)
    await page.goto(server.url + 'ui/#write?db=telegraf')
    await page.getByText('already exists as type float').click()
    await screenshot(page, 'write')
    await page.getByRole('button', { name: 'Edit and retry' }).first().click()
    const lines = page.getByLabel('Points in line protocol')
    await lines.fill((await lines.inputValue()).replace('"much"', '99'))
    await page.getByRole('button', { name: 'Write and explore' }).click()
    await page.locator('.u-over').waitFor()
    const [{ series }] = await server.query("SELECT usage_user FROM cpu WHERE hostname = 'host_9'", {
      db: 'telegraf',
      epoch: 'ms',
    })
    assert.deepEqual(series[0].values, [[time, 99]])
  }),
)

test(
  'changes show their statement, and drops require the name',
  withPage(async () => {
    await page.goto(server.url + 'ui/#manage')
    await page.getByLabel('New database name').fill('new one')
    await page.getByRole('button', { name: 'Create database' }).click()
    await dialog().getByText('CREATE DATABASE "new one"').waitFor()
    await confirm()
    await page.getByRole('button', { name: 'Drop database new one', exact: true }).click()
    assert.ok(await dialog().getByRole('button', { name: 'Confirm' }).isDisabled())
    await dialog().locator('button.destructive').waitFor()
    await dialog().getByRole('textbox').fill('new one')
    await confirm()
    await page.getByLabel('New user name').fill('eva')
    await page.getByLabel('New user password').fill("it's")
    await page.getByRole('button', { name: 'Create user' }).click()
    await dialog().getByText("'••••'").waitFor()
    await confirm()
    await page.getByLabel('eva can read telegraf').click()
    await dialog().getByText('GRANT READ ON "telegraf" TO "eva"').waitFor()
    await confirm()
    await page.locator('[aria-label="eva can read telegraf"]:checked').waitFor()
    await screenshot(page, 'manage')
    assert.match(JSON.stringify(await server.query('SHOW GRANTS FOR eva')), /"telegraf","READ"/)
  }),
)

test(
  'a series limit is shown beside the usage of its database',
  withPage(async () => {
    await page.getByLabel('Database to limit').selectOption('slow')
    await page.getByLabel('Series limit').fill('50000')
    await page.getByRole('button', { name: 'Set series limit' }).click()
    await dialog().getByText('ALTER DATABASE "slow" SERIES LIMIT 50000').waitFor()
    await confirm()
    await page.getByRole('button', { name: 'Measure sizes' }).click()
    const row = page.getByRole('row').filter({ hasText: '50,000' })
    await row.getByRole('cell', { name: '1', exact: true }).waitFor()
  }),
)

test(
  'Drop policy and Drop database have distinct labels',
  withPage(async () => {
    await server.query(
      'CREATE DATABASE tiers WITH NAME old; CREATE RETENTION POLICY week ON tiers DURATION 1w REPLICATION 1 DEFAULT',
    )
    await page.goto(server.url + 'ui/#manage')
    await page.reload()
    const row = page.getByRole('row').filter({ hasText: 'tiers' }).filter({ hasText: 'Set as default' })
    await row.waitFor()
    assert.deepEqual(await row.locator('.bad').allTextContents(), ['Drop policy', 'Drop database'])
    await screenshot(page, 'manage-policies')
  }),
)

test(
  'a subscription is created on an existing policy',
  withPage(async () => {
    const source = page.getByLabel('New subscription database and retention policy')
    assert.deepEqual(await source.locator('option', { hasText: 'tiers' }).allTextContents(), [
      'tiers.week',
      'tiers.old',
    ])
    await source.selectOption({ label: 'tiers.week' })
    await page.getByLabel('New subscription name').fill('copy')
    await page.getByLabel('Destination URL').fill(`http://127.0.0.1:${authServer.port}`)
    await page.getByRole('button', { name: 'Create subscription' }).click()
    await confirm()
    await page.getByRole('cell', { name: 'tiers.week' }).waitFor()
  }),
)

test(
  'a durable subscription shows its backlog, and warns before discarding it',
  withPage(async () => {
    await page.getByLabel('New subscription database and retention policy').selectOption('"tiers"."old"')
    await page.getByLabel('New subscription name').fill('uplink')
    await page.getByLabel('Destination URL').fill(`http://wrong-token@127.0.0.1:${authServer.port}`)
    await page.getByLabel('Durable').check()
    await page.getByRole('button', { name: 'Create subscription' }).click()
    await dialog().getByText(`'http://••••@127.0.0.1:${authServer.port}' DURABLE`).waitFor()
    await confirm()
    const row = page.getByRole('row').filter({ hasText: 'uplink' })
    await row.getByText('0 points').waitFor()
    await server.write('tiers', 'm v=1 1\nm v=2 2', '&rp=old')
    await row.filter({ hasText: '2 points' }).getByText('401 Unauthorized').waitFor({ timeout: 15_000 })
    assert.doesNotMatch(await row.textContent(), /wrong-token/)
    await row.getByRole('button', { name: 'Drop subscription uplink' }).click()
    await dialog().getByText('This discards its backlog of 2 points.').waitFor()
    await confirm()
    await row.waitFor({ state: 'detached' })
  }),
)

test(
  'the offline banner appears and clears on reconnect',
  withPage(async () => {
    await page.goto(server.url + 'ui/#health')
    await page.getByText('Healthy', { exact: true }).waitFor()
    await server.stop()
    const banner = page.getByRole('alert').filter({ hasText: 'Cannot reach the server. Reconnecting' })
    await banner.waitFor()
    await server.start()
    await banner.waitFor({ state: 'detached' })
  }),
)

test(
  'the console loads behind a path prefix with mixed versions',
  withPage(async () => {
    let isOld = true
    const port = await freePort()
    const proxy = http
      .createServer((request, response) => {
        const to = new URL(request.url.replace(/^\/tm\//, '/'), server.url)
        if (isOld && to.pathname === '/ui/app.js') {
          isOld = false
          response.writeHead(200, { 'Content-Type': 'text/javascript' })
          return response.end(
            'export const build = "old", vendorMatches = true, start = () => { throw new Error("stale build started") }',
          )
        }
        const forwarded = http.request(to, { method: request.method, headers: request.headers }, upstream => {
          response.writeHead(upstream.statusCode, upstream.headers)
          upstream.pipe(response)
        })
        request.pipe(forwarded)
      })
      .listen(port, '127.0.0.1')
    page = await openPage()
    await page.goto(`http://127.0.0.1:${port}/tm/ui/#schema?db=telegraf`)
    await page.getByText('series in 1 measurement').waitFor()
    assert.equal(isOld, false)
    proxy.closeAllConnections()
    proxy.close()
  }),
)

test(
  'cluster nodes sort by health, and new policies are replicated',
  withPage(async () => {
    const member = `127.0.0.1:${await freePort()}`
    const oneCore = { TIDEMARK_ENGINE_CORES: '1' }
    const first = await startServer('', { ...oneCore, TIDEMARK_BIND_ADDRESS: member })
    const second = await startServer('', {
      ...oneCore,
      TIDEMARK_BIND_ADDRESS: `127.0.0.1:${await freePort()}`,
      TIDEMARK_JOIN: member,
    })
    try {
      await page.goto(second.url + 'ui/#health')
      await page.getByRole('heading', { name: /^Nodes/ }).waitFor()
      await page.getByRole('cell', { name: 'up', exact: true }).nth(1).waitFor()
      await second.query('CREATE DATABASE db')
      await page.goto(second.url + 'ui/#manage')
      await page.getByRole('cell', { name: 'autogen' }).first().waitFor()
      await page.getByLabel('New retention policy name').fill('week')
      await page.getByLabel('New retention policy duration').fill('7d')
      await page.getByRole('button', { name: 'Create retention policy' }).click()
      assert.match(await dialog().locator('pre').textContent(), /REPLICATION 2$/)
      await dialog().getByRole('button', { name: 'Cancel' }).click()
      await page.goto(second.url + 'ui/#health')
      await first.stop()
      for (const kind of ['node_unreachable', 'no_majority'])
        await page.getByRole('article', { name: kind }).filter({ hasText: member }).waitFor()
      await page.getByRole('cell', { name: 'unreachable', exact: true }).waitFor()
      assert.match(await page.locator('tbody tr').first().textContent(), new RegExp(member + 'unreachable'))
      await page.goto(second.url + 'ui/#cluster')
      await page.getByRole('group', { name: 'Nodes' }).waitFor()
      await page.getByRole('status').filter({ hasText: 'Critical' }).waitFor()
      assert.match(await page.getByRole('group', { name: 'Nodes' }).textContent(), /1unreachable/)
      await screenshot(page, 'cluster')
    } finally {
      await Promise.all([first.remove(), second.remove()])
    }
  }),
)

test('the bundle never inserts raw HTML', () => {
  assert.doesNotMatch(
    readFileSync(new URL('../../dist/app.js', import.meta.url), 'utf8'),
    /innerHTML|insertAdjacentHTML|document\.write/,
  )
})
