// Files of lines: plain ones, those of `influx_inspect export` with their headings, and both compressed.

export type Target = { db: string; policy: string }
export type Batch = Target & { lines: string }

/** Bytes sent at once. */
const PIECE_BYTES = 4 << 20

/** Follows the headings of a file that is read in pieces of whole lines. */
export class Headings {
  /** Statements that the file wants run before its lines. */
  statements: string[] = []
  private isDdl = false

  constructor(private target: Target) {}

  /** The lines of a piece, by where they go. */
  read(piece: string): Batch[] {
    if (!this.isDdl && !/^# ?(?:DDL|DML|CONTEXT-)/m.test(piece)) return [{ ...this.target, lines: piece }]
    const batches: Batch[] = []
    let lines: string[] = []
    const finish = () => {
      if (lines.some(line => line.trim())) batches.push({ ...this.target, lines: lines.join('\n') })
      lines = []
    }
    for (const line of piece.split('\n')) {
      const heading = /^# ?(DDL|DML|CONTEXT-DATABASE|CONTEXT-RETENTION-POLICY)(?::\s*(.*?))?\s*$/.exec(line)
      if (heading) {
        finish()
        if (heading[1] === 'CONTEXT-DATABASE') this.target = { db: heading[2] ?? '', policy: '' }
        else if (heading[1] === 'CONTEXT-RETENTION-POLICY') this.target = { ...this.target, policy: heading[2] ?? '' }
        else this.isDdl = heading[1] === 'DDL'
      } else if (!this.isDdl) lines.push(line)
      else if (line.trim() && !line.startsWith('#')) this.statements.push(line.trim())
    }
    finish()
    return batches
  }
}

/** Whole lines of a file, some megabytes at a time, and how far it is read. */
export async function* pieces(file: File): AsyncGenerator<{ text: string; read: number }> {
  const magic = new Uint8Array(await file.slice(0, 2).arrayBuffer())
  const isGzip = magic[0] === 0x1f && magic[1] === 0x8b
  let read = 0
  const counted = file.stream().pipeThrough(new TransformStream<Uint8Array, Uint8Array>({
    transform(chunk, out) {
      read += chunk.length
      out.enqueue(chunk)
    },
  }))
  const plain = isGzip ? counted.pipeThrough(new DecompressionStream('gzip') as unknown as TransformStream<Uint8Array, Uint8Array>) : counted
  const reader = plain.pipeThrough(new TextDecoderStream() as unknown as TransformStream<Uint8Array, string>).getReader()
  let text = ''
  for (;;) {
    const { done, value } = await reader.read()
    if (done) break
    text += value
    const end = text.length >= PIECE_BYTES ? text.lastIndexOf('\n') : -1
    if (end < 0) continue
    yield { text: text.slice(0, end), read }
    text = text.slice(end + 1)
  }
  if (text) yield { text, read }
}
