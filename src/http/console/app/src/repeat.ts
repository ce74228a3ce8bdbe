// Asks again and again while somebody looks.
import { useEffect } from 'preact/hooks'

export function useEvery(ms: number, ask: () => unknown, dependencies: unknown[] = []) {
  useEffect(() => {
    ask()
    const timer = setInterval(() => document.hidden || ask(), ms)
    return () => clearInterval(timer)
  }, dependencies)
}
