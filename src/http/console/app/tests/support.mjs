// Real servers on folders and ports of their own, and a browser. What a page must never do fails the run: errors, violations of the
// content policy, addresses elsewhere.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import net from 'node:net'
import os from 'node:os'
import path from 'node:path'
import { chromium } from 'playwright-core'

const BINARY = process.env.TIDEMARK_BINARY ?? path.resolve('../../../../target/debug/tidemarkd')
const CHROMIUM = process.env.CHROMIUM ?? '/usr/bin/chromium'
const PICTURES = process.env.TIDEMARK_PICTURES
/** Built files that stand in for the server's, for whoever works on them: no server to build after each change. */
const DIST = process.env.TIDEMARK_CONSOLE_DIST
const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8')
const STARTS_WITHIN_MS = 60_000

export const freePort = () =>
  new Promise(resolve => {
    const server = net.createServer().listen(0, '127.0.0.1', () => {
      const { port } = server.address()
      server.close(() => resolve(port))
    })
  })

/** Starts a server; `http` are further keys of `[http]`, then further sections. */
export async function startServer(http = '', environment = {}, port) {
  const folder = mkdtempSync(path.join(os.tmpdir(), 'tidemark-console-'))
  port ??= await freePort()
  const server = { port, folder, url: `http://127.0.0.1:${port}/`, process: null }
  writeFileSync(path.join(folder, 'config'), `[http]\nlog-enabled = false\n${http}\n`)
  const log = openSync(path.join(folder, 'log'), 'a')
  const inFolder = name => path.join(folder, name)
  server.start = async () => {
    server.process = spawn(BINARY, ['run', '-config', inFolder('config')], {
      stdio: ['ignore', log, log],
      env: {
        ...process.env, TIDEMARK_META_DIR: inFolder('meta'), TIDEMARK_DATA_DIR: inFolder('data'), TIDEMARK_DATA_WAL_DIR: inFolder('wal'),
        TIDEMARK_BIND_ADDRESS: '127.0.0.1:0', TIDEMARK_HTTP_BIND_ADDRESS: `127.0.0.1:${port}`, TIDEMARK_ENGINE_MEMORY: '512m', ...environment,
      },
    })
    const until = Date.now() + STARTS_WITHIN_MS
    while (!(await fetch(server.url + 'ready').then(reply => reply.ok, () => false))) {
      const ended = server.process.exitCode !== null || Date.now() > until
      if (ended) throw new Error('the server does not start:\n' + readFileSync(inFolder('log'), 'utf8'))
      await new Promise(resolve => setTimeout(resolve, 50))
    }
  }
  server.stop = async () => {
    const ended = new Promise(resolve => server.process.once('exit', resolve))
    server.process.kill('SIGKILL')
    await ended
  }
  server.remove = async () => {
    if (server.process.exitCode === null && server.process.signalCode === null) await server.stop()
    rmSync(folder, { recursive: true, force: true })
  }
  server.query = async (q, parameters = {}, headers = {}) => {
    const reply = await fetch(server.url + 'query', { method: 'POST', headers, body: new URLSearchParams({ q, ...parameters }) })
    const answer = await reply.json()
    const error = answer.error ?? answer.results?.find(result => result.error)?.error
    if (error) throw new Error(`${q}: ${error}`)
    return answer.results
  }
  server.write = async (db, lines, parameters = '') => {
    const reply = await fetch(`${server.url}write?db=${db}${parameters}`, { method: 'POST', body: lines })
    return { status: reply.status, text: await reply.text() }
  }
  await server.start()
  return server
}

let browser
/** What pages did that they must not. */
const problems = []

/** A new browser context with one page; `options` are Playwright's. */
export async function openPage(options = {}) {
  browser ??= await chromium.launch({
    executablePath: CHROMIUM,
    args: ['--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
  })
  const context = await browser.newContext({ viewport: { width: 1360, height: 900 }, ...options })
  if (DIST) await context.route(/\/ui\/[a-z.]*$/, async route => {
    const response = await route.fetch()
    const { 'content-encoding': _, 'content-length': __, ...headers } = response.headers()
    const name = path.basename(new URL(route.request().url()).pathname.replace(/\/ui\/$/, '/index.html'))
    await route.fulfill({ status: 200, headers, body: readFileSync(path.join(DIST, name)) })
  })
  const page = await context.newPage()
  page.setDefaultTimeout(60_000)
  page.on('pageerror', error => problems.push(`${page.url()}: ${error.stack ?? error}`))
  page.on('console', message => /Content Security Policy/i.test(message.text()) && problems.push(message.text()))
  page.on('request', request => {
    const { protocol, hostname } = new URL(request.url())
    if (protocol.startsWith('http') && hostname !== '127.0.0.1') problems.push(`asked ${request.url()}`)
  })
  return page
}

/** Closes the browser; fails if a page did what it must not. */
export async function closeBrowser() {
  await browser?.close()
  assert.deepEqual(problems, [])
}

/** Keeps a picture, if a folder for them is named. */
export async function picture(page, name) {
  if (!PICTURES) return
  mkdirSync(PICTURES, { recursive: true })
  await page.screenshot({ path: path.join(PICTURES, name + '.png') })
}

const WCAG = ['wcag2a', 'wcag2aa', 'wcag21aa', 'wcag22aa']

/** What the rules of WCAG 2 AA find on a page, or some of them. */
export async function accessibilityProblems(page, name, rules = WCAG) {
  // Through the debugger: the policy lets no script in.
  await page.evaluate(AXE)
  const found = await page.evaluate(runOnly => axe.run({ runOnly }), rules)
  return found.violations.map(rule => `${name}: ${rule.id} ×${rule.nodes.length}: ${rule.nodes[0].html.slice(0, 160)}`)
}

/** Runs a test on a page; if it fails, a picture is left. */
export const onPage = (page, test) => async () => {
  try {
    await test()
  } catch (error) {
    const file = path.join(os.tmpdir(), `tidemark-console-failed-${Date.now()}.png`)
    await page().screenshot({ path: file }).catch(() => {})
    error.message += `\npicture: ${file}`
    throw error
  }
}
