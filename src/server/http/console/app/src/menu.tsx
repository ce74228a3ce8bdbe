// A dropdown menu that closes on Escape or when it loses focus.
import type { ComponentChildren } from 'preact'

type MenuProps = {
  label: string
  title?: string
  class?: string
  children: (close: () => void) => ComponentChildren
}

export function Menu(props: MenuProps) {
  let element: HTMLDetailsElement | null = null
  const close = () => {
    if (element) element.open = false
  }
  return (
    <details
      class={`menu ${props.class ?? ''}`}
      ref={details => {
        element = details
      }}
      onFocusOut={event => {
        if (!event.currentTarget.contains(event.relatedTarget as Node)) event.currentTarget.open = false
      }}
      onKeyDown={event => {
        if (event.key === 'Escape') close()
      }}
    >
      <summary class="ghost" title={props.title}>
        {props.label}
      </summary>
      <div class="choices" tabIndex={-1}>
        {props.children(close)}
      </div>
    </details>
  )
}
