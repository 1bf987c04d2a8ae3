# The guard of one task: see guard.rs. Its stdin closes when the shim dies.
trap '' HUP INT QUIT TERM
read -r _

# Kills the members of a cgroup, in several rounds for those that fork meanwhile.
kill_members() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        while read -r pid; do [ "$pid" = 0 ] || kill -KILL "$pid"; done <"$1/cgroup.procs"
    done
}

in_session() {
    read -r stat <"$1/stat" || return
    # After the name: state, parent, process group, session.
    set -- ${stat##*) }
    [ "$4" = "$SESSION" ]
}

writes_log() {
    if [ -n "$HAS_PIPES" ]; then
        [ "$1/fd/1" -ef /proc/self/fd/3 ] || [ "$1/fd/2" -ef /proc/self/fd/4 ]
        return
    fi
    { [ -f "$STDOUT" ] && [ "$1/fd/1" -ef "$STDOUT" ]; } || { [ -f "$STDERR" ] && [ "$1/fd/2" -ef "$STDERR" ]; }
}

# Kills the processes for which a test is true.
kill_if() {
    for _ in 1 2 3; do
        for process in /proc/[0-9]*; do
            if "$1" "$process"; then kill -KILL "${process#/proc/}"; fi
        done
    done
}

if [ -n "$TASK_GROUP" ]; then
    # Kernels before 5.14 have no cgroup.kill.
    echo 1 >"$TASK_GROUP/cgroup.kill" || kill_members "$TASK_GROUP"
    exit
fi
kill_if in_session
if [ -n "$JOB_GROUP" ]; then
    # The job's other tasks are in it too. An agent that is alive must see the loss of this task first.
    sleep 1
    kill_members "$JOB_GROUP"
else
    kill_if writes_log
fi
