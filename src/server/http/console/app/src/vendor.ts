// Re-exports third-party code as a separate bundle, which changes only when the libraries do.
export { Fragment, render } from 'preact'
export { jsx, jsxs } from 'preact/jsx-runtime'
export { useEffect, useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks'
export { computed, effect, signal } from '@preact/signals'
export { Compartment, EditorState } from '@codemirror/state'
export { EditorView, drawSelection, keymap, placeholder } from '@codemirror/view'
export { defaultKeymap, history, historyKeymap } from '@codemirror/commands'
export { HighlightStyle, StreamLanguage, bracketMatching, syntaxHighlighting } from '@codemirror/language'
export { autocompletion, closeBrackets, completionKeymap } from '@codemirror/autocomplete'
export { setDiagnostics } from '@codemirror/lint'
export { tags } from '@lezer/highlight'
export { default } from 'uplot'

declare const OWN_ID: string
export const vendorId = OWN_ID
