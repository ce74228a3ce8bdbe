// Starts real servers, each with its own directory and port, and a browser. Uncaught errors, Content Security
// Policy violations and requests to other hosts fail the run.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import net from 'node:net'
import os from 'node:os'
import path from 'node:path'
import { chromium } from 'playwright-core'

const BINARY = process.env.TIDEMARK_BINARY ?? path.resolve('../../../../../target/debug/tidemarkd')
const CHROMIUM = process.env.CHROMIUM ?? '/usr/bin/chromium'
const SCREENSHOT_DIR = process.env.TIDEMARK_PICTURES
/** A directory of built assets to serve instead of the embedded ones, which avoids rebuilding the server. */
const DIST = process.env.TIDEMARK_CONSOLE_DIST
const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8')
const STARTUP_TIMEOUT_MS = 60_000

export const freePort = () =>
  new Promise(resolve => {
    const server = net.createServer().listen(0, '127.0.0.1', () => {
      const { port } = server.address()
      server.close(() => resolve(port))
    })
  })

/**
 * Starts a server. `http` is appended to the `[http]` section of its configuration and may add more sections.
 */
export async function startServer(http = '', environment = {}, port) {
  const dir = mkdtempSync(path.join(os.tmpdir(), 'tidemark-console-'))
  port ??= await freePort()
  const server = { port, dir, url: `http://127.0.0.1:${port}/`, process: null }
  writeFileSync(path.join(dir, 'config'), `[http]\nlog-enabled = false\n${http}\n`)
  const log = openSync(path.join(dir, 'log'), 'a')
  const inDir = name => path.join(dir, name)
  server.start = async () => {
    server.process = spawn(BINARY, ['run', '-config', inDir('config')], {
      stdio: ['ignore', log, log],
      env: {
        ...process.env,
        TIDEMARK_META_DIR: inDir('meta'),
        TIDEMARK_DATA_DIR: inDir('data'),
        TIDEMARK_DATA_WAL_DIR: inDir('wal'),
        TIDEMARK_BIND_ADDRESS: '127.0.0.1:0',
        TIDEMARK_HTTP_BIND_ADDRESS: `127.0.0.1:${port}`,
        TIDEMARK_ENGINE_MEMORY: '512m',
        ...environment,
      },
    })
    const deadline = Date.now() + STARTUP_TIMEOUT_MS
    while (
      !(await fetch(server.url + 'ready').then(
        response => response.ok,
        () => false,
      ))
    ) {
      const exited = server.process.exitCode !== null || Date.now() > deadline
      if (exited) throw new Error('the server failed to start:\n' + readFileSync(inDir('log'), 'utf8'))
      await new Promise(resolve => setTimeout(resolve, 50))
    }
  }
  server.stop = async (signal = 'SIGKILL') => {
    const exited = new Promise(resolve => server.process.once('exit', resolve))
    server.process.kill(signal)
    await exited
  }
  server.remove = async () => {
    if (server.process.exitCode === null && server.process.signalCode === null) await server.stop()
    rmSync(dir, { recursive: true, force: true })
  }
  server.query = async (q, parameters = {}, headers = {}) => {
    const response = await fetch(server.url + 'query', {
      method: 'POST',
      headers,
      body: new URLSearchParams({ q, ...parameters }),
    })
    const body = await response.json()
    const error = body.error ?? body.results?.find(result => result.error)?.error
    if (error) throw new Error(`${q}: ${error}`)
    return body.results
  }
  server.write = async (db, lines, parameters = '') => {
    const response = await fetch(`${server.url}write?db=${db}${parameters}`, { method: 'POST', body: lines })
    return { status: response.status, text: await response.text() }
  }
  await server.start()
  return server
}

let browser
/** Errors and policy violations collected from all pages. */
const problems = []

/** Opens a page in a new browser context. `options` are passed to Playwright. */
export async function openPage(options = {}) {
  browser ??= await chromium.launch({
    executablePath: CHROMIUM,
    args: [
      '--disable-gpu',
      '--disable-quic',
      '--no-first-run',
      '--disable-background-networking',
      '--disable-component-update',
      '--disable-sync',
    ],
  })
  const context = await browser.newContext({ viewport: { width: 1360, height: 900 }, ...options })
  if (DIST)
    await context.route(/\/ui\/[a-z.]*$/, async route => {
      const response = await route.fetch()
      const { 'content-encoding': _, 'content-length': __, ...headers } = response.headers()
      const name = path.basename(new URL(route.request().url()).pathname.replace(/\/ui\/$/, '/index.html'))
      await route.fulfill({ status: 200, headers, body: readFileSync(path.join(DIST, name)) })
    })
  const page = await context.newPage()
  page.setDefaultTimeout(60_000)
  page.on('pageerror', error => problems.push(`${page.url()}: ${error.stack ?? error}`))
  page.on(
    'console',
    message => /Content Security Policy/i.test(message.text()) && problems.push(message.text()),
  )
  page.on('request', request => {
    const { protocol, hostname } = new URL(request.url())
    if (protocol.startsWith('http') && hostname !== '127.0.0.1')
      problems.push(`unexpected request to ${request.url()}`)
  })
  return page
}

/** Closes the browser, and fails if any page had an error or a policy violation. */
export async function closeBrowser() {
  await browser?.close()
  assert.deepEqual(problems, [])
}

/** Saves a screenshot if `TIDEMARK_PICTURES` names a directory. */
export async function screenshot(page, name) {
  if (!SCREENSHOT_DIR) return
  mkdirSync(SCREENSHOT_DIR, { recursive: true })
  await page.screenshot({ path: path.join(SCREENSHOT_DIR, name + '.png') })
}

const WCAG = ['wcag2a', 'wcag2aa', 'wcag21aa', 'wcag22aa']

/** Returns a page's violations of WCAG 2 AA, or of the given rules. */
export async function accessibilityProblems(page, name, rules = WCAG) {
  // Inject axe through the debugger, because the Content Security Policy blocks script tags.
  await page.evaluate(AXE)
  const results = await page.evaluate(runOnly => axe.run({ runOnly }), rules)
  return results.violations.map(
    rule => `${name}: ${rule.id} ×${rule.nodes.length}: ${rule.nodes[0].html.slice(0, 160)}`,
  )
}

/** Wraps a test so that it saves a screenshot when it fails. */
export const screenshotOnFailure = (page, test) => async () => {
  try {
    await test()
  } catch (error) {
    const file = path.join(os.tmpdir(), `tidemark-console-failed-${Date.now()}.png`)
    await page()
      .screenshot({ path: file })
      .catch(() => {})
    error.message += `\nscreenshot: ${file}`
    throw error
  }
}
