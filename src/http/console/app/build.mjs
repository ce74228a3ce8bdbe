// Builds the console into ../dist, the same bytes wherever it runs. The server takes in what is committed there.
import { createHash } from 'node:crypto'
import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import path from 'node:path'
import { fileURLToPath } from 'node:url'
import { build } from 'esbuild'

const here = path.dirname(fileURLToPath(import.meta.url))
const out = path.resolve(here, process.argv[2] ?? '../dist')
const common = {
  absWorkingDir: here, bundle: true, write: false, metafile: true, minify: true, charset: 'utf8', legalComments: 'none',
  format: 'esm', target: 'es2022', jsx: 'automatic', jsxImportSource: 'preact', loader: { '.svg': 'dataurl' },
}
const VENDOR = '@vendor-id@', APP = '@build-id@'

/** Everything that is not ours comes from vendor.js. */
const librariesApart = {
  name: 'libraries-apart',
  setup: build => build.onResolve({ filter: /^[^./]|^\.\/vendor$/ }, ({ kind }) => (kind === 'entry-point' ? null : { path: './vendor.js', external: true })),
}

const id = text => createHash('sha256').update(text).digest('hex').slice(0, 12)
const text = built => built.outputFiles[0].text

const vendor = await build({ ...common, entryPoints: ['src/vendor.ts'], define: { OWN_ID: JSON.stringify(VENDOR) } })
const vendorId = id(text(vendor))
const app = await build({
  ...common, entryPoints: ['src/app.tsx'], plugins: [librariesApart],
  define: { VENDOR_ID: JSON.stringify(vendorId), BUILD_ID: JSON.stringify(APP) },
})
const start = await build({ ...common, entryPoints: ['src/start.ts'] })
const style = await build({ ...common, entryPoints: ['src/style.css'] })
const page = readFileSync(path.join(here, 'index.html'), 'utf8')
const buildId = id([text(app), text(start), text(style), page].join('\0'))

/** The licence of each library that is in the page. */
function licences() {
  const inputs = Object.keys({ ...vendor.metafile.inputs, ...style.metafile.inputs })
  const names = new Set(inputs.flatMap(file => /node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(file)?.[1] ?? []))
  return [...names].sort().map(name => {
    const folder = path.join(here, 'node_modules', name)
    const { version, license } = JSON.parse(readFileSync(path.join(folder, 'package.json'), 'utf8'))
    const file = readdirSync(folder).find(file => /^licen[cs]e/i.test(file))
    if (!file) throw new Error(`${name} has no licence`)
    return `${name} ${version} (${license})\n\n${readFileSync(path.join(folder, file), 'utf8').trim()}\n`
  }).join('\n' + '-'.repeat(80) + '\n\n')
}

rmSync(out, { recursive: true, force: true })
mkdirSync(out, { recursive: true })
const files = {
  'index.html': page.replace(APP, buildId),
  'start.js': text(start),
  'app.js': text(app).replaceAll(APP, buildId),
  'vendor.js': text(vendor).replaceAll(VENDOR, vendorId),
  'style.css': text(style),
  'licences.txt': licences(),
}
for (const [name, content] of Object.entries(files)) writeFileSync(path.join(out, name), content)
