// Downloads all rows of a query as CSV for a spreadsheet.
import { type QueryOptions, queryBody, responseError, send } from './api'

/** How much of the file's end is searched for an error. It fits the errors of 50,000 skipped statements. */
const TAIL_BYTES = 1 << 20

/**
 * The end of a response with a failed statement. It cannot match inside a value, because the quotes from
 * there to the end are balanced.
 */
const FAILURE = /(?:^|\n)error\n(?:([^",\n]*)|"((?:[^"]|"")*)")\n(?:\nerror\nnot executed\n)*$/

/** Returns the error in a CSV response, whose status is 200 even if a statement has failed. */
export async function findCsvError(csv: Blob): Promise<string | undefined> {
  const match = FAILURE.exec(await csv.slice(-TAIL_BYTES).text())
  return match ? (match[1] ?? match[2].replaceAll('""', '"')) : undefined
}

/** Runs a query again, and saves its rows with times in `zone`. Throws instead of saving only a part. */
export async function downloadCsv(q: string, options: QueryOptions, zone: string) {
  const body = queryBody(q, { ...options, isReadOnly: true })
  body.set('spreadsheet', 'true')
  body.set('spreadsheet_tz', zone)
  // Otherwise `max-row-limit` would truncate the file without a sign.
  body.set('chunked', 'true')
  const response = await send('query', { method: 'POST', body, headers: { Accept: 'application/csv' } })
  const isCsv = response.headers.get('Content-Type') === 'text/csv'
  if (!response.ok && !isCsv) throw await responseError(response)
  const csv = await response.blob().catch(() => {
    throw new Error('the connection was lost')
  })
  const error = await findCsvError(csv)
  if (error !== undefined || !response.ok) throw new Error(error ?? `HTTP status ${response.status}`)
  const url = URL.createObjectURL(csv)
  // The times have no offset, so the name states their zone.
  const name = `${options.db} (${zone.replaceAll('/', '-')}).csv`
  Object.assign(document.createElement('a'), { href: url, download: name }).click()
  setTimeout(() => URL.revokeObjectURL(url), 1000)
}
