# Completes tidemark and tidemarkd. Commands, flags and choices are those that the programs' own help names.
_tidemark() {
    local program=$1 word=${COMP_WORDS[COMP_CWORD]} before=${COMP_WORDS[COMP_CWORD - 1]} help choices
    COMPREPLY=()
    if [[ $program == *tidemarkd ]]; then
        if ((COMP_CWORD == 1)) && [[ $word != -* ]]; then
            choices=$("$program" help 2>/dev/null | sed -nE 's/^    ([a-z-]+) .*/\1/p')
            mapfile -t COMPREPLY < <(compgen -W "$choices" -- "$word")
            return
        fi
        local command=${COMP_WORDS[1]}
        [[ $command != -* ]] || command=run
        help=$("$program" help "$command" 2>/dev/null)
    else
        help=$("$program" -help 2>/dev/null)
    fi
    if [[ $word == -* ]]; then
        choices=$(grep -oE '(^ +|, )-[A-Za-z-]+' <<<"$help" | tr -d ' ,')
    else
        choices=$(sed -nE "s/^ +$before '([a-z0-9]+\|[^']*)'.*/\1/p" <<<"$help" | tr '|' ' ')
        # Commands of a command.
        [[ $program != *tidemarkd || $COMP_CWORD != 2 ]] || choices+=$(sed -nE 's/^    ([a-z-]+)  .*/\1/p' <<<"$help")
    fi
    # Nothing to choose from: bash offers files.
    [[ -z $choices ]] || mapfile -t COMPREPLY < <(compgen -W "$choices" -- "$word")
}
complete -o default -F _tidemark tidemark tidemarkd
