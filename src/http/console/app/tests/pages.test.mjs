// The pages beside Explore, rights, and what happens to a page when the world around it changes.
import assert from 'node:assert/strict'
import { readFileSync, writeFileSync } from 'node:fs'
import http from 'node:http'
import path from 'node:path'
import { after, before, test } from 'node:test'
import { gzipSync } from 'node:zlib'
import { accessibilityProblems, closeBrowser, freePort, onPage, openPage, picture, startServer } from './support.mjs'
import { machines } from './data.mjs'

let data, locked, page
const on = test => onPage(() => page, test)
const ROOT = { u: 'root', p: 'grüße' }

before(async () => {
  ;[data, locked] = await Promise.all([startServer('[coordinator]\nlog-queries-after = "1ns"'), startServer('auth-enabled = true')])
  await data.query('CREATE DATABASE telegraf')
  await data.write('telegraf', machines(5, 1))
})
after(async () => {
  await Promise.all([data?.remove(), locked?.remove()])
  await closeBrowser()
})

const dialog = () => page.getByRole('dialog')
const runIt = () => dialog().getByRole('button', { name: 'Run it' }).click()

test('the first administrator is made, logs in and stays so', on(async () => {
  page = await openPage()
  await page.goto(locked.url + 'ui/')
  await page.getByText('Make the first administrator').waitFor()
  await page.getByLabel('User').fill(ROOT.u)
  await page.getByLabel('Password').fill(ROOT.p)
  await page.keyboard.press('Enter')
  await page.getByText('No data yet').waitFor()
  await page.reload()
  await page.getByText('No data yet').waitFor()
  assert.deepEqual(await page.context().cookies(), [])
  await page.getByRole('button', { name: 'Log out' }).click()
  await page.getByLabel('User').fill(ROOT.u)
  await page.getByLabel('Password').fill('wrong')
  await page.keyboard.press('Enter')
  await page.getByRole('alert').filter({ hasText: 'User or password is wrong' }).waitFor()
  assert.deepEqual(await accessibilityProblems(page, 'login'), [])
}))

test('who is no administrator sees what he may', on(async () => {
  await locked.query('CREATE DATABASE open; CREATE DATABASE secret; CREATE USER eva WITH PASSWORD \'e\'; GRANT READ ON open TO eva', ROOT)
  await page.getByLabel('User').fill('eva')
  await page.getByLabel('Password').fill('e')
  await page.keyboard.press('Enter')
  await page.getByLabel('Database').first().waitFor()
  assert.deepEqual(await page.getByLabel('Database').first().locator('option').allTextContents(), ['open'])
  assert.equal(await page.getByRole('link', { name: 'Manage' }).count(), 0)
  await page.goto(locked.url + 'ui/#health')
  await page.getByText('ready for queries and writes').waitFor()
  await page.goto(locked.url + 'ui/#queries')
  await page.getByRole('heading', { name: 'Mine' }).waitFor()
  assert.equal(await page.getByRole('heading', { name: 'Since the start' }).count(), 0)
}))

async function logIn(user, password) {
  await page.getByLabel('User').fill(user)
  await page.getByLabel('Password').fill(password)
  await page.keyboard.press('Enter')
  await page.getByRole('navigation').waitFor()
}

test('a reader sees running queries without an error', on(async () => {
  await page.goto(locked.url + 'ui/#queries')
  const reply = await page.waitForResponse(reply => reply.request().postData()?.includes('SHOW+QUERIES'))
  assert.equal(reply.status(), 200)
}))

test('a user who may only write sees no error after a write', on(async () => {
  await locked.query("CREATE USER sensor WITH PASSWORD 's'; GRANT WRITE ON secret TO sensor", ROOT)
  page = await openPage()
  await page.goto(locked.url + 'ui/#write')
  await logIn('sensor', 's')
  await page.getByLabel('Points in line protocol').fill('salaries amount=1')
  await page.getByRole('button', { name: /^Write/ }).click()
  await page.getByText('Written to secret').waitFor()
  await page.locator('button.big:enabled').waitFor()
  assert.deepEqual(await page.getByRole('alert').allTextContents(), [])
}))

test('no query, history or schema survives a logout', on(async () => {
  page = await openPage()
  await page.goto(locked.url + 'ui/#explore?db=secret')
  await logIn(ROOT.u, ROOT.p)
  await page.getByTitle('Draw amount').click()
  await page.getByRole('tab', { name: 'Table' }).waitFor()
  await Promise.all([page.waitForEvent('load'), page.getByRole('button', { name: 'Log out' }).click()])
  await page.getByLabel('Password').waitFor()
  assert.deepEqual(await page.evaluate(() => [location.hash, localStorage.length, sessionStorage.length]), ['', 0, 0])
  await logIn('eva', 'e')
  await page.goto(locked.url + 'ui/#explore?db=secret')
  await page.locator('option', { hasText: 'secret' }).waitFor({ state: 'attached' })
  assert.doesNotMatch(await page.locator('main').textContent(), /salaries/)
}))

test('a link never changes anything', on(async () => {
  page = await openPage()
  await page.goto(`${data.url}ui/#explore?q=${encodeURIComponent('CREATE DATABASE by_link')}`)
  await page.getByText('It runs when you press Run').waitFor()
  assert.doesNotMatch(JSON.stringify(await data.query('SHOW DATABASES')), /by_link/)
  await page.getByRole('button', { name: /^Run/ }).click()
  await page.getByText('there is nothing to show').waitFor()
  assert.match(JSON.stringify(await data.query('SHOW DATABASES')), /by_link/)
  await data.query('DROP DATABASE by_link')
  // Nor does going back to it.
  await page.goto(data.url + 'ui/#health')
  await page.goBack()
  await page.getByText('It runs when you press Run').waitFor()
  assert.doesNotMatch(JSON.stringify(await data.query('SHOW DATABASES')), /by_link/)
}))

test('what the schema costs is shown, and leads to charts', on(async () => {
  await page.goto(data.url + 'ui/#schema?db=telegraf')
  await page.getByText('5 series in 1 measurement').waitFor()
  await page.getByLabel('Values of hostname').waitFor()
  await picture(page, 'schema')
  await page.getByRole('link', { name: /^usage_user/ }).click()
  await page.locator('.u-over').waitFor()
}))

test('a query that runs is seen and ended', on(async () => {
  await page.goto(data.url + 'ui/#queries')
  await page.getByText('Nothing runs at the moment').waitFor()
  await page.getByText('SHOW RETENTION POLICIES ON').first().waitFor()
  await data.query('CREATE DATABASE slow')
  await data.write('slow', Array.from({ length: 2000 }, (_, at) => `text s="${'ab'.repeat(300)}" ${at + 1}`).join('\n'))
  // It runs for as long as nobody reads its answer, however fast the machine is: that is more than sockets hold.
  const q = `SELECT s FROM ${Array(300).fill('text').join(', ')}`
  const body = new URLSearchParams({ q, db: 'slow', chunked: 'true' })
  const unread = await fetch(data.url + 'query', { method: 'POST', headers: { 'Accept-Encoding': 'identity' }, body })
  await page.getByRole('button', { name: 'End it' }).first().waitFor()
  await picture(page, 'queries')
  await page.getByRole('button', { name: 'End it' }).first().click()
  await runIt()
  await page.getByText('Nothing runs at the moment').waitFor()
  assert.match((await unread.text()).slice(-200), /query interrupted/)
}))

test('a top statement opens with its literals', on(async () => {
  await data.query("SELECT max(processes) FROM cpu WHERE hostname = 'host_3'", { db: 'telegraf' })
  await page.goto(data.url + 'ui/#queries?view=table')
  await page.getByRole('row').filter({ hasText: 'SELECT max(processes) FROM cpu WHERE hostname = ?' }).getByRole('link', { name: 'Open' }).click()
  await page.getByRole('cell', { name: '103', exact: true }).waitFor()
}))

test('health shows figures, and the log of lately', on(async () => {
  await page.goto(data.url + 'ui/#health')
  await page.getByText('ready for queries and writes').waitFor()
  await page.getByText('slow query').first().waitFor()
  await page.getByText(/^[\d.]+ [GT]iB/).first().waitFor()
  await picture(page, 'health')
}))

test('files are written, with their headings and compressed, and bad lines are told', on(async () => {
  await page.goto(data.url + 'ui/#write?db=telegraf')
  const file = path.join(data.folder, 'export.gz')
  writeFileSync(file, gzipSync('# DDL\nCREATE DATABASE imported\n# DML\n# CONTEXT-DATABASE:imported\nm v=1 1\nm v=x 2\nm v=3 3\n'))
  await page.locator('input[type=file]').setInputFiles(file)
  await runIt()
  await page.getByText('1 × invalid boolean').waitFor()
  assert.match(JSON.stringify(await data.query('SELECT count(v) FROM m', { db: 'imported' })), /,2\]/)
  await page.getByLabel('Points in line protocol').fill('m v=1\nm v')
  await page.getByText('Line 2: field "v" needs a name and a value').waitFor()
}))

test('a mistyped database is not created without confirmation', on(async () => {
  await page.goto(data.url + 'ui/#write?db=telegraf')
  await page.getByLabel('Database').fill('telegarf')
  await page.getByLabel('Points in line protocol').fill('m v=1')
  await page.getByRole('button', { name: 'Write and show' }).click()
  await dialog().getByRole('button', { name: 'Cancel' }).click()
  await page.locator('button.big:enabled').waitFor()
  assert.doesNotMatch(JSON.stringify(await data.query('SHOW DATABASES')), /telegarf/)
  await page.getByLabel('Database').fill('telegraf')
}))

test('a refused line is found by its reason, mended and written again', on(async () => {
  const time = Date.now() - 60_000
  const { status } = await data.write('telegraf', `cpu,hostname=host_9,region=here usage_user="much" ${time}\ncpu,hostname=host_9 usage_user= ${time}`, '&precision=ms')
  assert.equal(status, 400)
  await page.goto(data.url + 'ui/#write?db=telegraf')
  await page.getByText('already exists as type float').click()
  await picture(page, 'write')
  await page.getByRole('button', { name: 'Mend' }).first().click()
  const lines = page.getByLabel('Points in line protocol')
  await lines.fill((await lines.inputValue()).replace('"much"', '99'))
  await page.getByRole('button', { name: 'Write and show' }).click()
  await page.locator('.u-over').waitFor()
  const [{ series }] = await data.query("SELECT usage_user FROM cpu WHERE hostname = 'host_9'", { db: 'telegraf', epoch: 'ms' })
  assert.deepEqual(series[0].values, [[time, 99]])
}))

test('each change shows its statement, and dropping asks for the name', on(async () => {
  await page.goto(data.url + 'ui/#manage')
  await page.getByLabel('Name of the new database').fill('new one')
  await page.getByRole('button', { name: 'New database' }).click()
  await dialog().getByText('CREATE DATABASE "new one"').waitFor()
  await runIt()
  await page.getByRole('button', { name: 'Drop database new one', exact: true }).click()
  assert.ok(await dialog().getByRole('button', { name: 'Run it' }).isDisabled())
  await dialog().getByRole('textbox').fill('new one')
  await runIt()
  await page.getByLabel('Name of the new user').fill('eva')
  await page.getByLabel('Password of the new user').fill("it's")
  await page.getByRole('button', { name: 'New user' }).click()
  await dialog().getByText("'••••'").waitFor()
  await runIt()
  await page.getByLabel('eva reads telegraf').click()
  await dialog().getByText('GRANT READ ON "telegraf" TO "eva"').waitFor()
  await runIt()
  await page.locator('[aria-label="eva reads telegraf"]:checked').waitFor()
  await picture(page, 'manage')
  assert.match(JSON.stringify(await data.query('SHOW GRANTS FOR eva')), /"telegraf","READ"/)
}))

test('the buttons that drop a policy and a database differ', on(async () => {
  await data.query('CREATE DATABASE tiers WITH NAME old; CREATE RETENTION POLICY week ON tiers DURATION 1w REPLICATION 1 DEFAULT')
  await page.goto(data.url + 'ui/#manage')
  await page.reload()
  const row = page.getByRole('row').filter({ hasText: 'tiers' }).filter({ hasText: 'Make default' })
  await row.waitFor()
  assert.deepEqual(await row.locator('.bad').allTextContents(), ['Drop policy', 'Drop database'])
  await picture(page, 'manage-policies')
}))

test('a subscription is made on a policy that exists', on(async () => {
  const source = page.getByLabel('Database and retention policy of the new subscription')
  assert.deepEqual(await source.locator('option', { hasText: 'tiers' }).allTextContents(), ['tiers.week', 'tiers.old'])
  await source.selectOption({ label: 'tiers.week' })
  await page.getByLabel('Name of the new subscription').fill('copy')
  await page.getByLabel('Where points are sent').fill(`http://127.0.0.1:${locked.port}`)
  await page.getByRole('button', { name: 'New subscription' }).click()
  await runIt()
  await page.getByRole('cell', { name: 'tiers.week' }).waitFor()
}))

test('a server that goes away and returns is noticed', on(async () => {
  await page.goto(data.url + 'ui/#health')
  await page.getByText('ready for queries and writes').waitFor()
  await data.stop()
  const away = page.getByRole('alert').filter({ hasText: 'The server does not answer. Trying again' })
  await away.waitFor()
  await data.start()
  await away.waitFor({ state: 'detached' })
}))

test('a proxy may add a path, and nodes behind it may be of two versions for a while', on(async () => {
  let isOld = true
  const port = await freePort()
  const proxy = http.createServer((request, reply) => {
    const to = new URL(request.url.replace(/^\/tm\//, '/'), data.url)
    if (isOld && to.pathname === '/ui/app.js') {
      isOld = false
      reply.writeHead(200, { 'Content-Type': 'text/javascript' })
      return reply.end('export const build = "old", hasItsLibraries = true, start = () => { throw new Error("it fits nothing") }')
    }
    const passed = http.request(to, { method: request.method, headers: request.headers }, answer => {
      reply.writeHead(answer.statusCode, answer.headers)
      answer.pipe(reply)
    })
    request.pipe(passed)
  }).listen(port, '127.0.0.1')
  page = await openPage()
  await page.goto(`http://127.0.0.1:${port}/tm/ui/#schema?db=telegraf`)
  await page.getByText('series in 1 measurement').waitFor()
  assert.equal(isOld, false)
  proxy.closeAllConnections()
  proxy.close()
}))

test('in a cluster every node is shown, the worst first, and new policies are replicated', on(async () => {
  const member = `127.0.0.1:${await freePort()}`
  const alone = { TIDEMARK_ENGINE_CORES: '1' }
  const first = await startServer('', { ...alone, TIDEMARK_BIND_ADDRESS: member })
  const second = await startServer('', { ...alone, TIDEMARK_BIND_ADDRESS: `127.0.0.1:${await freePort()}`, TIDEMARK_JOIN: member })
  try {
    await page.goto(second.url + 'ui/#health')
    await page.getByRole('heading', { name: /^Nodes/ }).waitFor()
    await page.getByRole('cell', { name: 'well' }).nth(1).waitFor()
    await second.query('CREATE DATABASE db')
    await page.goto(second.url + 'ui/#manage')
    await page.getByRole('cell', { name: 'autogen' }).first().waitFor()
    await page.getByLabel('Name of the new retention policy').fill('week')
    await page.getByLabel('How long points are kept in it').fill('7d')
    await page.getByRole('button', { name: 'New retention policy' }).click()
    assert.match(await dialog().locator('pre').textContent(), /REPLICATION 2$/)
    await dialog().getByRole('button', { name: 'Cancel' }).click()
    await page.goto(second.url + 'ui/#health')
    await first.stop()
    await page.getByRole('alert').filter({ hasText: `${member}: does not answer` }).waitFor()
    assert.match(await page.locator('tbody tr').first().textContent(), new RegExp(member + 'silent'))
  } finally {
    await Promise.all([first.remove(), second.remove()])
  }
}))

test('no source writes text as HTML', () => {
  assert.doesNotMatch(readFileSync(new URL('../../dist/app.js', import.meta.url), 'utf8'), /innerHTML|insertAdjacentHTML|document\.write/)
})
