// Polls at a fixed interval while the tab is visible.
import { useEffect } from 'preact/hooks'

export function usePolling(ms: number, poll: () => unknown, dependencies: unknown[] = []) {
  useEffect(() => {
    poll()
    const timer = setInterval(() => document.hidden || poll(), ms)
    return () => clearInterval(timer)
  }, dependencies)
}
