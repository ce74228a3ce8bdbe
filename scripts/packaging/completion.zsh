#compdef tidemark tidemarkd
# Commands, flags and choices are those that the programs' own help names.
local program=$words[1] word=$words[CURRENT] before=$words[CURRENT-1] command=$words[2] help
local -a choices
if [[ $program == *tidemarkd ]]; then
    if (( CURRENT == 2 )) && [[ $word != -* ]]; then
        choices=(${(f)"$($program help 2>/dev/null | sed -nE 's/^    ([a-z-]+) .*/\1/p')"})
        compadd -a choices
        return
    fi
    [[ $command != -* ]] || command=run
    help=$($program help $command 2>/dev/null)
else
    help=$($program -help 2>/dev/null)
fi
if [[ $word == -* ]]; then
    choices=(${(f)"$(grep -oE '(^ +|, )-[A-Za-z-]+' <<<$help | tr -d ' ,')"})
else
    choices=(${(f)"$(sed -nE "s/^ +$before '([a-z0-9]+\|[^']*)'.*/\1/p" <<<$help | tr '|' '\n')"})
    # Commands of a command.
    [[ $program != *tidemarkd || $CURRENT != 3 ]] || choices+=(${(f)"$(sed -nE 's/^    ([a-z-]+)  .*/\1/p' <<<$help)"})
fi
if (( $#choices )); then compadd -a choices; else _files; fi
