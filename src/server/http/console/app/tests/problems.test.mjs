// Browser tests for the list of problems on the Health page, and for the verdict on the Cluster page.
import assert from 'node:assert/strict'
import { readFileSync, readdirSync, writeFileSync } from 'node:fs'
import path from 'node:path'
import { after, before, test } from 'node:test'
import {
  accessibilityProblems,
  closeBrowser,
  openPage,
  screenshotOnFailure,
  startServer,
} from './support.mjs'

let server, page
const withPage = test => screenshotOnFailure(() => page, test)
const entry = kind => page.getByRole('article', { name: kind })
const verdict = text => page.getByRole('status').filter({ hasText: text }).waitFor()

before(async () => {
  ;[server, page] = await Promise.all([startServer('', { TIDEMARK_ENGINE_CORES: '1' }), openPage()])
})
after(async () => {
  await server?.remove()
  await closeBrowser()
})

// The simulation tests cause the faults. Here a stub reports each kind that the server's metric lists.
// A unit test checks that the manual has every kind, so the comparison with it shows that none is skipped.
test(
  'every kind of problem is shown with its nodes, data and next step',
  withPage(async () => {
    const metrics = await (await fetch(server.url + 'metrics')).text()
    const kinds = [...metrics.matchAll(/^tidemark_problems\{kind="(\w+)",severity="(\w+)"\} /gm)]
    const manual = readFileSync(new URL('../../../../../../docs/monitoring.md', import.meta.url), 'utf8')
    const documented = [...manual.matchAll(/^\| `(\w+)` \| (?:critical|warning) \|/gm)]
    const names = matches => matches.map(([, kind]) => kind).sort()
    assert.ok(kinds.length > 0, metrics)
    assert.deepEqual(names(kinds), names(documented))
    const ranges = [{ database: 'db', retention_policy: 'rp', start: 0, end: 1e18 }]
    let json
    await page.route('**/ui/api/problems', route => route.fulfill({ json }))
    for (const [, kind, severity] of kinds) {
      json = [{ kind, severity, nodes: ['db3'], ranges, omitted_ranges: 2, cause: 'why', next_step: 'act' }]
      await page.goto('about:blank')
      await page.goto(server.url + 'ui/#health')
      assert.match(await entry(kind).textContent(), /^why.*db3.*db\.rp from .*and 2 more.*act$/)
      await verdict(severity === 'critical' ? 'Critical' : 'Degraded')
    }
    await page.unroute('**/ui/api/problems')
  }),
)

test(
  'a corrupt file is critical on every page until its data is dropped',
  withPage(async () => {
    await server.query('CREATE DATABASE db')
    const lines = Array.from({ length: 5000 }, (_, at) => `m v=${Math.random()} ${at}`)
    await server.write('db', lines.join('\n'))
    await server.stop('SIGTERM')
    const data = path.join(server.dir, 'data')
    for (const name of readdirSync(data, { recursive: true }).filter(name => name.endsWith('.tsm'))) {
      const bytes = readFileSync(path.join(data, name))
      if (bytes.length > 20_000) writeFileSync(path.join(data, name), bytes.fill(0, 9000, 9500))
    }
    await server.start()
    await assert.rejects(server.query('SELECT median(v) FROM m', { db: 'db' }))

    await page.goto(server.url + 'ui/#health')
    for (const kind of ['corruption', 'data_loss'])
      assert.match(await entry(kind).textContent(), /db\.autogen/)
    await page.getByText('1 in TSM files').waitFor()
    assert.deepEqual(await accessibilityProblems(page, 'problems'), [])
    await page.goto(server.url + 'ui/#cluster')
    await page.getByRole('link', { name: '2 problems' }).waitFor()
    await verdict('Critical')
    await server.query('DROP DATABASE db; DROP LOSS ALL')
    await verdict('Healthy')
  }),
)
