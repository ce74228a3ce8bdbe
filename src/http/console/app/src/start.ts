// Brings the page's parts together. While nodes are upgraded behind one address, they may come from two versions: then the
// page is loaded again, a few times at most.
const AGAIN = 'tidemark-loaded-again'
const AGAIN_MAX = 3

async function start() {
  const wanted = document.querySelector<HTMLMetaElement>('meta[name=build]')!.content
  // The bundler leaves this name alone.
  const name = './app.js'
  const app = await import(name)
  if (app.build !== wanted || !app.hasItsLibraries) throw new Error('parts of two versions')
  sessionStorage.removeItem(AGAIN)
  app.start()
}

start().catch(error => {
  console.error(error)
  const times = Number(sessionStorage.getItem(AGAIN) ?? 0)
  if (times < AGAIN_MAX) {
    sessionStorage.setItem(AGAIN, String(times + 1))
    return location.reload()
  }
  sessionStorage.removeItem(AGAIN)
  document.getElementById('app')!.textContent =
    'The parts of this page do not fit together. Nodes of two versions may answer here: load it again in a moment.'
})
