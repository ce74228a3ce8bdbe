// Builds the console reproducibly into ../dist, which is committed and embedded in the server.
import { createHash } from 'node:crypto'
import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import path from 'node:path'
import { build } from 'esbuild'

const appDir = import.meta.dirname
const out = path.resolve(appDir, process.argv[2] ?? '../dist')
const common = {
  absWorkingDir: appDir,
  bundle: true,
  write: false,
  metafile: true,
  minify: true,
  charset: 'utf8',
  legalComments: 'none',
  format: 'esm',
  target: 'es2022',
  jsx: 'automatic',
  jsxImportSource: 'preact',
  loader: { '.svg': 'dataurl' },
}
const VENDOR = '@vendor-id@',
  APP = '@build-id@'

/** Resolves every third-party import to vendor.js. */
const externalLibraries = {
  name: 'external-libraries',
  setup: build =>
    build.onResolve({ filter: /^[^./]|^\.\/vendor$/ }, ({ kind }) =>
      kind === 'entry-point' ? null : { path: './vendor.js', external: true },
    ),
}

const id = text => createHash('sha256').update(text).digest('hex').slice(0, 12)
const text = built => built.outputFiles[0].text

const vendor = await build({
  ...common,
  entryPoints: ['src/vendor.ts'],
  define: { OWN_ID: JSON.stringify(VENDOR) },
})
const vendorId = id(text(vendor))
const app = await build({
  ...common,
  entryPoints: ['src/app.tsx'],
  plugins: [externalLibraries],
  define: { VENDOR_ID: JSON.stringify(vendorId), BUILD_ID: JSON.stringify(APP) },
})
const start = await build({ ...common, entryPoints: ['src/start.ts'] })
const style = await build({ ...common, entryPoints: ['src/style.css'] })
const page = readFileSync(path.join(appDir, 'index.html'), 'utf8')
const buildId = id([text(app), text(start), text(style), page].join('\0'))

/** Returns the license texts of all bundled libraries. */
function licenses() {
  const inputs = Object.keys({ ...vendor.metafile.inputs, ...style.metafile.inputs })
  const names = new Set(inputs.flatMap(file => /node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(file)?.[1] ?? []))
  return [...names]
    .sort()
    .map(name => {
      const dir = path.join(appDir, 'node_modules', name)
      const { version, license } = JSON.parse(readFileSync(path.join(dir, 'package.json'), 'utf8'))
      const file = readdirSync(dir).find(file => /^licen[cs]e/i.test(file))
      if (!file) throw new Error(`${name} has no license file`)
      return `${name} ${version} (${license})\n\n${readFileSync(path.join(dir, file), 'utf8').trim()}\n`
    })
    .join('\n' + '-'.repeat(80) + '\n\n')
}

rmSync(out, { recursive: true, force: true })
mkdirSync(out, { recursive: true })
const files = {
  'index.html': page.replace(APP, buildId),
  'start.js': text(start),
  'app.js': text(app).replaceAll(APP, buildId),
  'vendor.js': text(vendor).replaceAll(VENDOR, vendorId),
  'style.css': text(style),
  'licences.txt': licenses(),
}
for (const [name, content] of Object.entries(files)) writeFileSync(path.join(out, name), content)
