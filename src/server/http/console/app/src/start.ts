// Loads the application. During a rolling upgrade behind a load balancer, the assets may come from different
// versions. In that case the page reloads, up to `RELOADS_MAX` times.
const RELOAD_COUNT_KEY = 'tidemark-loaded-again'
const RELOADS_MAX = 3

async function start() {
  const expectedBuild = document.querySelector<HTMLMetaElement>('meta[name=build]')!.content
  // Importing through a variable stops the bundler from inlining app.js.
  const name = './app.js'
  const app = await import(name)
  if (app.build !== expectedBuild || !app.vendorMatches)
    throw new Error('console assets are from different builds')
  sessionStorage.removeItem(RELOAD_COUNT_KEY)
  app.start()
}

start().catch(error => {
  console.error(error)
  const reloads = Number(sessionStorage.getItem(RELOAD_COUNT_KEY) ?? 0)
  if (reloads < RELOADS_MAX) {
    sessionStorage.setItem(RELOAD_COUNT_KEY, String(reloads + 1))
    return location.reload()
  }
  sessionStorage.removeItem(RELOAD_COUNT_KEY)
  document.getElementById('app')!.textContent =
    'Failed to load the console. The cluster may be in the middle of an upgrade. Reload the page in a moment.'
})
