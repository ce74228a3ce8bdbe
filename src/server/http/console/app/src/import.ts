// Reads line protocol files and `influx_inspect export` files, optionally compressed with gzip.

export type Target = { db: string; policy: string }
export type Batch = Target & { lines: string }

/** The approximate size of one write request. */
const CHUNK_BYTES = 4 << 20

/**
 * Tracks the `# DDL`, `# DML` and `# CONTEXT-…` directives of a file that is read in chunks of complete
 * lines.
 */
export class ExportParser {
  /** The DDL statements to run before writing the points. */
  statements: string[] = []
  private isDdl = false

  constructor(private target: Target) {}

  /** Splits a chunk into batches by target database and retention policy. */
  read(chunk: string): Batch[] {
    if (!this.isDdl && !/^# ?(?:DDL|DML|CONTEXT-)/m.test(chunk)) return [{ ...this.target, lines: chunk }]
    const batches: Batch[] = []
    let lines: string[] = []
    const flush = () => {
      if (lines.some(line => line.trim())) batches.push({ ...this.target, lines: lines.join('\n') })
      lines = []
    }
    for (const line of chunk.split('\n')) {
      const directive = /^# ?(DDL|DML|CONTEXT-DATABASE|CONTEXT-RETENTION-POLICY)(?::\s*(.*?))?\s*$/.exec(line)
      if (directive) {
        flush()
        if (directive[1] === 'CONTEXT-DATABASE') this.target = { db: directive[2] ?? '', policy: '' }
        else if (directive[1] === 'CONTEXT-RETENTION-POLICY')
          this.target = { ...this.target, policy: directive[2] ?? '' }
        else this.isDdl = directive[1] === 'DDL'
      } else if (!this.isDdl) lines.push(line)
      else if (line.trim() && !line.startsWith('#')) this.statements.push(line.trim())
    }
    flush()
    return batches
  }
}

/** Yields chunks of complete lines, each with the number of file bytes read so far. */
export async function* readChunks(file: File): AsyncGenerator<{ text: string; bytesRead: number }> {
  const magic = new Uint8Array(await file.slice(0, 2).arrayBuffer())
  const isGzip = magic[0] === 0x1f && magic[1] === 0x8b
  let bytesRead = 0
  const counted = file.stream().pipeThrough(
    new TransformStream<Uint8Array, Uint8Array>({
      transform(chunk, out) {
        bytesRead += chunk.length
        out.enqueue(chunk)
      },
    }),
  )
  const plain = isGzip
    ? counted.pipeThrough(
        new DecompressionStream('gzip') as unknown as TransformStream<Uint8Array, Uint8Array>,
      )
    : counted
  const reader = plain
    .pipeThrough(new TextDecoderStream() as unknown as TransformStream<Uint8Array, string>)
    .getReader()
  let text = ''
  for (;;) {
    const { done, value } = await reader.read()
    if (done) break
    text += value
    const end = text.length >= CHUNK_BYTES ? text.lastIndexOf('\n') : -1
    if (end < 0) continue
    yield { text: text.slice(0, end), bytesRead }
    text = text.slice(end + 1)
  }
  if (text) yield { text, bytesRead }
}
