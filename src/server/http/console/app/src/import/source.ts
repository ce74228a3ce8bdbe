// Decodes a plain or gzip file in UTF-8 or UTF-16. Decoding is strict: no byte is replaced or dropped, so the
// text of a UTF-8 file encodes to the file's own bytes again.

/** The file cannot be imported as it is. `shellFlags` is set if `tidemark -import` reads it with them. */
export class FileError extends Error {
  constructor(
    message: string,
    public shellFlags?: string[],
  ) {
    super(message)
  }
}

type Bytes = Uint8Array<ArrayBuffer>

const NEWLINE = 0x0a
const GZIP_HEADER_BYTES = 10
/** A file with a longer line is assumed not to be line protocol, as in the shell. */
const LINE_BYTES_MAX = 64 << 20
const PREVIEW_CHARS_MAX = 60

/**
 * Yields the text in blocks of whole physical lines, and reports the number of file bytes that have been
 * read. Throws `FileError` if the file is damaged or has another encoding.
 */
export async function* readText(file: Blob, onRead: (bytes: number) => void): AsyncGenerator<string> {
  const isGzip = startsWithGzipMagic(await bytesOf(file.slice(0, 2)), 0)
  const chunks = isGzip ? inflate(file, onRead) : chunksOf(countedStream(file, 0, onRead))
  let lineNumber = 1
  for await (const block of wholeLines(toUtf8(chunks))) {
    yield decode(block, lineNumber)
    for (let at = block.indexOf(NEWLINE); at >= 0; at = block.indexOf(NEWLINE, at + 1)) lineNumber++
  }
}

const bytesOf = async (blob: Blob) => new Uint8Array(await blob.arrayBuffer())

function concat(parts: Bytes[]): Bytes {
  const joined = new Uint8Array(parts.reduce((length, part) => length + part.length, 0))
  parts.reduce((at, part) => (joined.set(part, at), at + part.length), 0)
  return joined
}

async function* chunksOf(stream: ReadableStream<Bytes>): AsyncGenerator<Bytes> {
  const reader = stream.getReader()
  try {
    for (let next = await reader.read(); !next.done; next = await reader.read()) yield next.value
  } finally {
    reader.cancel().catch(() => {})
  }
}

/** Streams the part of a file that starts at `offset`, and reports the position in the file. */
const countedStream = (part: Blob, offset: number, onRead: (bytes: number) => void) =>
  part.stream().pipeThrough(
    new TransformStream<Bytes, Bytes>({
      transform(chunk, out) {
        onRead((offset += chunk.length))
        out.enqueue(chunk)
      },
    }),
  )

const startsWithGzipMagic = (bytes: Bytes, at: number) => bytes[at] === 0x1f && bytes[at + 1] === 0x8b

/** Checks the magic number, the method, the reserved flags, the compression level and the system. */
const isGzipHeader = (bytes: Bytes, at: number) =>
  startsWithGzipMagic(bytes, at) &&
  bytes[at + 2] === 8 &&
  bytes[at + 3] < 32 &&
  [0, 2, 4].includes(bytes[at + 8]) &&
  (bytes[at + 9] < 20 || bytes[at + 9] === 255)

/** Yields the end of each gzip member: the offset of the next header, and finally the size of the file. */
async function* memberEnds(file: Blob): AsyncGenerator<number> {
  const SEARCH_BYTES = 1 << 20
  for (let start = 1; start < file.size; start += SEARCH_BYTES) {
    const bytes = await bytesOf(file.slice(start, start + SEARCH_BYTES + GZIP_HEADER_BYTES))
    for (let at = bytes.indexOf(0x1f); at >= 0 && at < SEARCH_BYTES; at = bytes.indexOf(0x1f, at + 1))
      if (isGzipHeader(bytes, at)) yield start + at
  }
  yield file.size
}

/**
 * Decompresses concatenated gzip members. A browser decodes only one member, and does not say where it ends,
 * so the file is cut at each header. Compressed data looks like a header about once in 100 GB. Such a cut
 * cannot change the text, because the member then fails its checksum.
 */
async function* inflate(file: Blob, onRead: (bytes: number) => void): AsyncGenerator<Bytes> {
  let start = 0
  for await (const end of memberEnds(file)) {
    const member = countedStream(file.slice(start, end), start, onRead)
    try {
      yield* chunksOf(member.pipeThrough(new DecompressionStream('gzip')))
    } catch {
      throw new FileError('The gzip data is damaged or incomplete. The shell imports the readable part:', [])
    }
    start = end
  }
}

/** Detects UTF-16 by a byte order mark, or by alternating zeros in the first four bytes. */
function detectUtf16([a, b, c, d]: Bytes): string | null {
  if ((a === 0xff && b === 0xfe) || (a && b === 0 && c && d === 0 && a !== NEWLINE && c !== NEWLINE))
    return 'utf-16le'
  return (a === 0xfe && b === 0xff) || (a === 0 && b && c === 0 && d && b !== NEWLINE) ? 'utf-16be' : null
}

/** Transcodes UTF-16, and passes anything else on unchanged. */
async function* toUtf8(chunks: AsyncGenerator<Bytes>): AsyncGenerator<Bytes> {
  let head = new Uint8Array()
  while (head.length < 4) {
    const next = await chunks.next()
    if (next.done) break
    head = concat([head, next.value])
  }
  const encoding = detectUtf16(head)
  const decoder = encoding && new TextDecoder(encoding, { fatal: true })
  const transcode = (bytes: Bytes, stream: boolean) => {
    try {
      return decoder ? new TextEncoder().encode(decoder.decode(bytes, { stream })) : bytes
    } catch {
      throw new FileError('The UTF-16 text is truncated or invalid.')
    }
  }
  yield transcode(head, true)
  for await (const chunk of chunks) yield transcode(chunk, true)
  yield transcode(new Uint8Array(), false)
}

/** Regroups chunks, so that all but the last end with a newline. */
async function* wholeLines(chunks: AsyncGenerator<Bytes>): AsyncGenerator<Bytes> {
  let [parts, length] = [[] as Bytes[], 0]
  for await (const chunk of chunks) {
    const end = chunk.lastIndexOf(NEWLINE) + 1
    if (end) {
      yield concat([...parts, chunk.subarray(0, end)])
      ;[parts, length] = [[], 0]
    }
    parts.push(chunk.subarray(end))
    length += chunk.length - end
    if (length > LINE_BYTES_MAX) throw new FileError(`A line is longer than ${LINE_BYTES_MAX >> 20} MiB.`)
  }
  yield concat(parts)
}

/** Decodes a block that starts at line `lineNumber`, or names its first line that is not UTF-8. */
function decode(block: Bytes, lineNumber: number): string {
  const strictly = (bytes: Bytes) => {
    try {
      return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes)
    } catch {
      return null
    }
  }
  const text = strictly(block)
  if (text !== null) return text
  for (let start = 0; ; lineNumber++) {
    const line = block.subarray(start, block.indexOf(NEWLINE, start) + 1 || block.length)
    start += line.length
    if (strictly(line) !== null) continue
    const preview = new TextDecoder().decode(line).slice(0, PREVIEW_CHARS_MAX).trimEnd()
    throw new FileError(
      `Line ${lineNumber} is not UTF-8: ${JSON.stringify(preview)}. Convert the file first, for example ` +
        'with iconv -f WINDOWS-1252 -t UTF-8, or import the bytes unchanged with the shell:',
      ['-raw'],
    )
  }
}
