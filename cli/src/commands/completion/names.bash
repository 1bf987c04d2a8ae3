
# Names of workspaces, jobs and so on come from the schedulers; everything else from the function above.
_trainyard_with_names() {
    local name names word="${COMP_WORDS[COMP_CWORD]}"
    # Bash splits `--name=x` into three words.
    if [[ "$word" == = ]]; then word=""; fi
    if [[ "$word" != -* ]]; then
        names=$(trainyard complete-names "${COMP_WORDS[@]:1:COMP_CWORD-1}" 2>/dev/null)
        if [[ -n "$names" ]]; then
            # Not by compgen -W, which would expand the names as shell text.
            COMPREPLY=()
            while IFS= read -r name; do
                if [[ "$name" == "$word"* ]]; then COMPREPLY+=("$name"); fi
            done <<< "$names"
            return
        fi
    fi
    _trainyard "$@"
}
complete -F _trainyard_with_names -o bashdefault -o default trainyard
