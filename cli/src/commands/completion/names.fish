
# Names of workspaces, jobs and so on come from the schedulers; where they know none, files are offered.
function __trainyard_names
    set -l words (commandline -opc)
    set -l flag (string match -r '^(--[^=]+)=' -- (commandline -ct))
    set -l names (trainyard complete-names $words[2..] $flag[2] 2>/dev/null)
    if set -q names[1]
        string join \n -- $names
    else
        __fish_complete_path (string replace -r '^--[^=]+=' '' -- (commandline -ct))
    end
end

# A name may also stand without its flag.
complete -c trainyard -a '(trainyard complete-names (commandline -opc)[2..] 2>/dev/null)'
