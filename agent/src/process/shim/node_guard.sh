# The guard of a node's new tasks: see node_guard.rs. It gets SIGIO when one of their shims dies.

# A process that is exiting has released its memory before it closes its files.
is_dead() {
    if read -r pages _ <"/proc/$1/statm"; then [ "$pages" = 0 ]; else [ ! -d "/proc/$1" ]; fi
}

kill_orphans() {
    for file in "$ATTEMPTS"/*/tasks/*/pid; do
        record=
        read -r record <"$file"
        case $record in '{"shim_pid":'[1-9]*'"group":"/'*) ;; *) continue ;; esac
        shim=${record#*:} group=${record#*'"group":"'}
        if is_dead "${shim%%,*}"; then echo 1 >"${group%%\"*}/cgroup.kill"; fi
    done
}

guard() {
    trap '' HUP INT QUIT TERM
    trap 'signalled=yes' "$SIGIO"
    read -r pid _ </proc/self/stat
    echo "$pid" >&3
    exec 3>&- 4<&-
    while [ -n "$signalled" ] || read -r _ || [ -n "$signalled" ]; do
        signalled=
        kill_orphans
    done
    kill_orphans
}

# In the background, so that killing the agent and its children does not reach it.
cd /
exec 4<&0
guard <&4 &
