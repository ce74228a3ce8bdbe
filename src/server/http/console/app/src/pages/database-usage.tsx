// The sizes and series limits of databases, on the Manage page.
import { Form, type Row, queryRows, useRows } from '../admin'
import { quoteIdent } from '../api'
import { confirmAndRun } from '../dialog'
import { formatCount } from '../format'
import { databases } from '../session'
import { Notices, formatSize, useReport } from '../usage'

export function DatabaseUsage() {
  const names = databases.value ?? []
  const usage = useReport('SHOW DATABASE USAGE')
  const [limits, loadLimits] = useRows(() => queryRows('SHOW SERIES LIMITS'), [names.join('\n')])
  // The usage is sorted by size. Until it is loaded, only the databases with a limit have something to show.
  const listed = [...new Set<string>([...(usage.rows ?? []), ...limits].map(row => row.database))].filter(
    name => names.includes(name),
  )
  return (
    <section>
      <h2>
        Sizes and series limits <small>Sizes are those of the compressed points of one replica.</small>
      </h2>
      <Notices report={usage} />
      {listed.length > 0 && (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>Database</th>
                <th class="n">Size</th>
                <th class="n">Series</th>
                <th class="n">Limit on active series</th>
                <th>Accepts no new series</th>
              </tr>
            </thead>
            <tbody>
              {listed.map(name => {
                const used = usage.rows?.find(row => row.database === name && row.bytes !== null)
                const limit = limits.filter(row => row.database === name)
                return (
                  <tr key={name}>
                    <td>{name}</td>
                    <td class="n">{used ? formatSize(used) : '–'}</td>
                    <td class="n">{used ? formatCount(used.series) : '–'}</td>
                    <td class="n">{limit.length ? formatCount(limit[0].limit) : 'none'}</td>
                    <td class="bad">{limit.filter(isStop).map(describeStop).join(', ')}</td>
                  </tr>
                )
              })}
            </tbody>
          </table>
        </div>
      )}
      <p>
        <button class="ghost" disabled={usage.isLoading} onClick={usage.load}>
          {usage.isLoading ? 'Measuring…' : 'Measure sizes'}
        </button>
      </p>
      <Form
        label="Set series limit"
        onSubmit={({ database, limit }) =>
          confirmAndRun(
            Number(limit) ? 'Set series limit?' : 'Remove series limit?',
            `ALTER DATABASE ${quoteIdent(database)} SERIES LIMIT ${Number(limit)}`,
            { onSuccess: loadLimits },
          )
        }
      >
        <select name="database" required aria-label="Database to limit">
          {names.map(name => (
            <option value={name}>{name}</option>
          ))}
        </select>
        <input
          name="limit"
          type="number"
          min="0"
          required
          placeholder="0 for none"
          aria-label="Series limit"
        />
      </Form>
    </section>
  )
}

const isStop = (row: Row) => row.measurement !== null
const describeStop = ({ measurement, tag }: Row) =>
  (measurement || 'new measurements') + (tag ? ` (tag ${tag})` : '')
