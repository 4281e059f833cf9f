# shellcheck shell=bash disable=SC2162
# Tab completion for darner. `read` runs without -r where it has to remove backslashes.
_darner() {
    local line=${COMP_LINE:0:COMP_POINT} words tail head candidates value
    # COMP_WORDS is split at : and = too, which are parts of tags and labels.
    read -a words <<<"$line"
    [[ $line != *[^\\][[:blank:]] ]] || words+=('')
    # Readline replaces only what follows the last : or =.
    read tail <<<"$2"
    head=${words[-1]%"$tail"}
    COMPREPLY=()
    candidates=$("${1/#\~/$HOME}" complete -- "${words[@]:1}" 2>/dev/null)
    if (($? == 10)); then
        compopt -o default
    elif [[ $candidates ]]; then
        while IFS=$'\t' read -r value _; do
            printf -v value %q "${value#"$head"}"
            COMPREPLY+=("$value")
        done <<<"$candidates"
    fi
}
complete -F _darner darner
