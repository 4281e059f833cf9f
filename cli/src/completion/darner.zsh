#compdef darner
# Tab completion for darner.
_darner() {
    local output line description
    local -a candidates
    output=$(${~words[1]} complete -- "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null)
    if (($? == 10)); then
        compset -P 1 '-*='
        _files
        return
    fi
    for line in ${(f)output}; do
        description=${line#*$'\t'}
        candidates+=("${${line%%$'\t'*}//:/\\:}${description:+:$description}")
    done
    _describe darner candidates
}

# From a directory in fpath, this file runs as the function itself.
if [[ $funcstack[1] == _darner ]]; then
    _darner "$@"
else
    compdef _darner darner
fi
