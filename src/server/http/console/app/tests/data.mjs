// Test data that resembles Telegraf's host metrics.
const REGIONS = ['eu-west-1', 'eu-central-1', 'us-east-1', 'us-west-2', 'ap-northeast-1']

/** Generates one point per minute and host for the last `hours` hours. */
export function cpuPoints(hosts, hours) {
  const lines = [],
    now = Math.floor(Date.now() / 60_000) * 60_000
  for (let minute = hours * 60; minute >= 0; minute--)
    for (let host = 0; host < hosts; host++) {
      const busy =
        50 +
        22 * Math.sin(minute / 61 + host * 1.7) +
        11 * Math.sin(minute / 13 + host * 3.1) +
        9 * Math.sin(minute * 12.9 + host * 78.2)
      const fields = `usage_user=${busy.toFixed(2)},usage_system=${(busy / 5).toFixed(2)},usage_idle=${(95 - busy).toFixed(2)},processes=${100 + host}i`
      lines.push(
        `cpu,hostname=host_${host},region=${REGIONS[host % REGIONS.length]} ${fields} ${now - minute * 60_000}000000`,
      )
    }
  return lines.join('\n')
}
