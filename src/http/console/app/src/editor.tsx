// Where a query is written.
import { autocompletion, closeBrackets, completionKeymap } from '@codemirror/autocomplete'
import { defaultKeymap, history, historyKeymap } from '@codemirror/commands'
import { HighlightStyle, bracketMatching, syntaxHighlighting } from '@codemirror/language'
import { setDiagnostics } from '@codemirror/lint'
import { EditorState } from '@codemirror/state'
import { EditorView, drawSelection, keymap, placeholder } from '@codemirror/view'
import { tags } from '@lezer/highlight'
import { useEffect, useRef } from 'preact/hooks'
import { complete, influxql } from './influxql'
import type { Schema } from './schema'

const colors = HighlightStyle.define([
  { tag: tags.keyword, color: 'var(--keyword)', fontWeight: '600' },
  { tag: tags.string, color: 'var(--string)' },
  { tag: tags.number, color: 'var(--number)' },
  { tag: tags.atom, color: 'var(--call)' },
  { tag: tags.comment, color: 'var(--dim)' },
  { tag: tags.special(tags.variableName), color: 'var(--parameter)' },
])

const theme = EditorView.theme({
  '&': { fontSize: '14px', color: 'var(--text)', background: 'var(--card)', borderRadius: '9px' },
  '&.cm-focused': { outline: 'none' },
  '.cm-content': { fontFamily: 'var(--mono)', padding: '12px 0', caretColor: 'var(--accent)', minHeight: '44px' },
  '.cm-line': { padding: '0 14px' },
  '.cm-placeholder': { color: 'var(--dim)' },
  '.cm-cursor': { borderLeftColor: 'var(--accent)', borderLeftWidth: '2px' },
  '.cm-scroller': { lineHeight: '1.55', maxHeight: '40vh' },
  '.cm-selectionBackground, &.cm-focused .cm-selectionBackground': { background: 'var(--selected) !important' },
  '.cm-tooltip': { background: 'var(--card)', border: '1px solid var(--line)', borderRadius: '8px', boxShadow: 'var(--shadow)', overflow: 'hidden' },
  '.cm-tooltip-autocomplete > ul': { fontFamily: 'var(--mono)', fontSize: '13px', maxHeight: '14em' },
  '.cm-tooltip-autocomplete > ul > li': { padding: '4px 10px !important' },
  '.cm-tooltip-autocomplete > ul > li[aria-selected]': { background: 'var(--accent)', color: 'var(--on-accent)' },
  '.cm-completionDetail': { color: 'var(--dim)', fontStyle: 'normal', marginLeft: '1.2em', fontSize: '12px' },
  'li[aria-selected] .cm-completionDetail': { color: 'inherit' },
  '.cm-completionMatchedText': { textDecoration: 'none', fontWeight: '700' },
  '.cm-diagnostic': { padding: '8px 12px', color: 'var(--bad)', fontFamily: 'var(--sans)' },
})

type EditorProps = {
  /** A text from outside. What is typed goes out by `onChange` and never comes back: both would chase each other. */
  given: { text: string }
  schema: Schema
  db: string
  error: string
  onChange(text: string): void
  onRun(text: string): void
  /** An older query of one's own, or a newer one. */
  onStep(by: 1 | -1): void
}

/** The editor there is, for the key that leads to it. */
let shown: EditorView | undefined
export const focusEditor = () => shown?.focus()

export function Editor(props: EditorProps) {
  const host = useRef<HTMLDivElement>(null)
  const view = useRef<EditorView | undefined>(undefined)
  const now = useRef(props)
  now.current = props

  useEffect(() => {
    // In a shadow root CodeMirror takes constructed style sheets, which a strict style-src allows.
    const root = host.current!.shadowRoot ?? host.current!.attachShadow({ mode: 'open' })
    const run = (editor: EditorView) => (now.current.onRun(editor.state.doc.toString()), true)
    const step = (by: 1 | -1) => () => (now.current.onStep(by), true)
    const keys = [
      { key: 'Mod-Enter', run }, { key: 'Shift-Enter', run },
      { key: 'Alt-ArrowUp', run: step(1) }, { key: 'Alt-ArrowDown', run: step(-1) },
    ]
    const editor = new EditorView({
      root,
      parent: root,
      state: EditorState.create({
        doc: props.given.text,
        extensions: [
          history(), drawSelection(), closeBrackets(), bracketMatching(), influxql, syntaxHighlighting(colors), theme, EditorView.lineWrapping,
          placeholder('SELECT …   Ctrl-Space completes, Ctrl-Enter runs'),
          EditorView.contentAttributes.of({ 'aria-label': 'Query in InfluxQL' }),
          autocompletion({ override: [context => complete(context, now.current.schema, now.current.db)], icons: false, activateOnTypingDelay: 40 }),
          keymap.of([...keys, ...completionKeymap, ...defaultKeymap, ...historyKeymap]),
          EditorView.updateListener.of(update => update.docChanged && now.current.onChange(update.state.doc.toString())),
        ],
      }),
    })
    view.current = shown = editor
    return () => {
      shown = undefined
      editor.destroy()
    }
  }, [])

  useEffect(() => {
    const { state } = view.current!
    if (state.doc.toString() !== props.given.text)
      view.current!.dispatch({ changes: { from: 0, to: state.doc.length, insert: props.given.text } })
  }, [props.given])
  useEffect(() => mark(view.current!, props.error), [props.error])
  return <div class="editor" ref={host} />
}

/** Underlines the word that an error names by line and character. */
function mark(view: EditorView, error: string) {
  const { state } = view
  const place = /line (\d+), char (\d+)/.exec(error)
  if (!place) return view.dispatch(setDiagnostics(state, []))
  const line = state.doc.line(Math.min(Number(place[1]), state.doc.lines))
  const from = Math.min(line.from + Number(place[2]) - 1, line.to)
  const to = from + (/^\S+/.exec(state.sliceDoc(from, line.to))?.[0].length ?? 0)
  // At the end of a line the last character stands for what is missing.
  const start = to > from ? from : Math.max(line.from, from - 1)
  view.dispatch(setDiagnostics(state, [{ from: start, to: Math.max(to, from), severity: 'error', message: error }]))
}
