// Imports the console's TypeScript modules into Node.js, for tests without a browser.
import { build } from 'esbuild'

const stored = new Map()
const storage = {
  getItem: key => stored.get(key) ?? null,
  setItem: (key, value) => stored.set(key, value),
  removeItem: key => stored.delete(key),
}
Object.assign(globalThis, { sessionStorage: storage, localStorage: storage })

export async function load(name) {
  const built = await build({
    entryPoints: [`./src/${name}`],
    bundle: true,
    write: false,
    format: 'esm',
    platform: 'node',
    logLevel: 'error',
  })
  return import(
    'data:text/javascript;base64,' + Buffer.from(built.outputFiles[0].contents).toString('base64')
  )
}
