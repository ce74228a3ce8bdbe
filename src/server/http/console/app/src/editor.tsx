// The InfluxQL query editor.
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
  '.cm-content': {
    fontFamily: 'var(--mono)',
    padding: '12px 0',
    caretColor: 'var(--accent)',
    minHeight: '44px',
  },
  '.cm-line': { padding: '0 14px' },
  '.cm-placeholder': { color: 'var(--dim)' },
  '.cm-cursor': { borderLeftColor: 'var(--accent)', borderLeftWidth: '2px' },
  '.cm-scroller': { lineHeight: '1.55', maxHeight: '40vh' },
  '.cm-selectionBackground, &.cm-focused .cm-selectionBackground': {
    background: 'var(--selected) !important',
  },
  '.cm-tooltip': {
    background: 'var(--card)',
    border: '1px solid var(--line)',
    borderRadius: '8px',
    boxShadow: 'var(--shadow)',
    overflow: 'hidden',
  },
  '.cm-tooltip-autocomplete > ul': { fontFamily: 'var(--mono)', fontSize: '13px', maxHeight: '14em' },
  '.cm-tooltip-autocomplete > ul > li': { padding: '4px 10px !important' },
  '.cm-tooltip-autocomplete > ul > li[aria-selected]': {
    background: 'var(--accent)',
    color: 'var(--on-accent)',
  },
  '.cm-completionDetail': { color: 'var(--dim)', fontStyle: 'normal', marginLeft: '1.2em', fontSize: '12px' },
  'li[aria-selected] .cm-completionDetail': { color: 'inherit' },
  '.cm-completionMatchedText': { textDecoration: 'none', fontWeight: '700' },
  '.cm-diagnostic': { padding: '8px 12px', color: 'var(--bad)', fontFamily: 'var(--sans)' },
})

type EditorProps = {
  /**
   * Passing a new object replaces the editor's text, even if `text` is the same as before. Do not set it from
   * `onChange`, because that would cause an update loop.
   */
  content: { text: string }
  schema: Schema
  db: string
  error: string
  onChange(text: string): void
  onRun(text: string): void
  /** Moves to an older (1) or newer (-1) query in the history. */
  onHistoryStep(by: 1 | -1): void
}

/** The mounted editor, which the `/` shortcut focuses. */
let activeEditor: EditorView | undefined
export const focusEditor = () => activeEditor?.focus()

export function Editor(props: EditorProps) {
  const host = useRef<HTMLDivElement>(null)
  const view = useRef<EditorView | undefined>(undefined)
  const latestProps = useRef(props)
  latestProps.current = props

  useEffect(() => {
    // Mount the editor in a shadow root. There CodeMirror uses constructed style sheets instead of inline
    // styles, which the Content Security Policy forbids.
    const root = host.current!.shadowRoot ?? host.current!.attachShadow({ mode: 'open' })
    const run = (editor: EditorView) => (latestProps.current.onRun(editor.state.doc.toString()), true)
    const moveInHistory = (by: 1 | -1) => () => (latestProps.current.onHistoryStep(by), true)
    const keys = [
      { key: 'Mod-Enter', run },
      { key: 'Shift-Enter', run },
      { key: 'Alt-ArrowUp', run: moveInHistory(1) },
      { key: 'Alt-ArrowDown', run: moveInHistory(-1) },
    ]
    const editor = new EditorView({
      root,
      parent: root,
      state: EditorState.create({
        doc: props.content.text,
        extensions: [
          history(),
          drawSelection(),
          closeBrackets(),
          bracketMatching(),
          influxql,
          syntaxHighlighting(colors),
          theme,
          EditorView.lineWrapping,
          placeholder('SELECT …   Ctrl+Space to autocomplete, Ctrl+Enter to run'),
          EditorView.contentAttributes.of({ 'aria-label': 'InfluxQL query' }),
          autocompletion({
            override: [context => complete(context, latestProps.current.schema, latestProps.current.db)],
            icons: false,
            activateOnTypingDelay: 40,
          }),
          keymap.of([...keys, ...completionKeymap, ...defaultKeymap, ...historyKeymap]),
          EditorView.updateListener.of(
            update => update.docChanged && latestProps.current.onChange(update.state.doc.toString()),
          ),
        ],
      }),
    })
    view.current = activeEditor = editor
    return () => {
      activeEditor = undefined
      editor.destroy()
    }
  }, [])

  useEffect(() => {
    const { state } = view.current!
    if (state.doc.toString() !== props.content.text)
      view.current!.dispatch({ changes: { from: 0, to: state.doc.length, insert: props.content.text } })
  }, [props.content])
  useEffect(() => markError(view.current!, props.error), [props.error])
  return <div class="editor" ref={host} />
}

/** Underlines the word at the line and character given in an error message. */
function markError(view: EditorView, error: string) {
  const { state } = view
  const position = /line (\d+), char (\d+)/.exec(error)
  if (!position) return view.dispatch(setDiagnostics(state, []))
  const line = state.doc.line(Math.min(Number(position[1]), state.doc.lines))
  const from = Math.min(line.from + Number(position[2]) - 1, line.to)
  const to = from + (/^\S+/.exec(state.sliceDoc(from, line.to))?.[0].length ?? 0)
  // If the error is at the end of a line, underline the last character.
  const start = to > from ? from : Math.max(line.from, from - 1)
  view.dispatch(
    setDiagnostics(state, [{ from: start, to: Math.max(to, from), severity: 'error', message: error }]),
  )
}
