# Tab completion for darner.
function __darner_complete
    set -l words (commandline --current-process --tokenize --cut-at-cursor)
    set -l typed (commandline --current-token --cut-at-cursor)
    set -l program (string replace --regex '^~' $HOME -- $words[1])
    command --query $program; or return
    $program complete -- $words[2..] "$typed" 2>/dev/null
    if test $status = 10
        # fish completes file names for a command that it does not know.
        complete --do-complete "__darner_files $typed"
    end
end
complete --command darner --no-files --arguments '(__darner_complete)'
