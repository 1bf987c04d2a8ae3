#!/bin/bash
# The commands that scenarios use. Each function is also a program on the PATH, so that scripts and tasks can call it.
# The runner fills in the home directory, where `current` points to the directory of the scenario.
record=@HOME@/current/.observed

# Observations. A key must be unique in its scenario, and an empty value fails the test.

# say KEY VALUE...
say() { local value="${*:2}"; printf '%s\t%s\n' "$1" "${value//$'\n'/ ; }" >>"$record"; }
# see KEY COMMAND...: its output, or that it failed.
see() { local text; if text=$("${@:2}"); then say "$1" "$text"; else say "$1" failed; fi; }
# sorted KEY COMMAND...: the same, for lines in any order.
sorted() { local text; if text=$("${@:2}"); then say "$1" "$(sort -V <<<"$text")"; else say "$1" failed; fi; }
# status KEY COMMAND...: its exit status.
status() { "${@:2}" >&2; say "$1" $?; }
# tried KEY COMMAND...: whether it succeeded.
tried() { if "${@:2}" >&2; then say "$1" succeeded; else say "$1" failed; fi; }
# vars NAME...: these variables, without the prefix SLURM_. In a task, the keys end with its rank.
vars() { local name; for name; do say "$name${SLURM_STEP_ID:+.$SLURM_PROCID}" "$(value "SLURM_$name")"; done; }
# layout NAME...: the size of the current job, the tasks of a plain step, and further variables.
layout() { vars NNODES NTASKS JOB_CPUS_PER_NODE TASKS_PER_NODE "$@"; sorted tasks srun where; }
# placed KEY OPTION...: the number of a step's tasks, their nodes, and their GPUs.
placed() {
  srun "${@:2}" where >"$1.tasks" || { say "$1.count" failed; return; }
  say "$1.count" "$(wc -l <"$1.tasks")"
  say "$1.nodes" "$(sort -V "$1.tasks" | cut -d: -f1)"
  say "$1.gpus" "$(sort -V "$1.tasks" | sed 's/@[^:]*//')"
}
# queued JOB LETTER...: fields of squeue.
queued() { local letter; for letter in "${@:2}"; do say "%$letter" "[$(squeue -h -j "$1" -o "%$letter")]"; done; }
# accounted JOB FIELD...: fields of sacct, once the job has finished.
accounted() { local name; settled "$1"; for name in "${@:2}"; do say "$name" "[$(sacct -nP -j "$1" -o "$name" | masked "$1")]"; done; }
# outcome KEY JOB: its final state and exit code.
outcome() { settled "$2"; sorted "$1" sacct -nXP -j "$2" -o State,ExitCode; }
# shown 'KIND NAME' FIELD...: fields of scontrol show.
shown() {
  local name text
  text=$(scontrol -o show $1 | tr ' ' '\n')
  for name in "${@:2}"; do say "$name" "$(grep "^$name=" <<<"$text" || echo missing)"; done
}

# Jobs. The shell of a scenario has the ID of its latest job in J.

# submit OPTION...
submit() { J=$(sbatch --parsable "$@"); }
# script OPTION... <BODY: submits a bash script.
script() { { echo '#!/bin/bash'; cat; } >job.sh; submit "$@" job.sh; }
# job OPTION... <BODY: also waits for it.
job() { if script "$@"; then ended "$J"; else say submission failed; fi; }
# occupy OPTION...: starts a job that runs until the file `go` exists.
occupy() { submit "$@" --wrap 'touch up.$SLURM_JOB_ID; await go' && await "up.$J" && reaches "$J" RUNNING; }

# Waiting. Only the scenario as a whole has a deadline.

poll() { until eval "$1"; do sleep 0.2; done; }
await() { local file; for file; do poll "[ -e '$file' ]"; done; }
ended() { poll "[ -z \"\$(squeue -h -j $1 -o %i)\" ]"; }
reaches() { poll "squeue -h -j $1 -o '%T %r' | grep -qE '$2'"; }
# Slurm's accounting lags behind its queue, and names a job `allocation` until its record is complete.
settled() { ended "$1"; poll "sacct -nP -j $1 -o State,JobName | awk '/allocation|RUNNING|PENDING|REQUEUED/ {open = 1} END {exit open || !NR}'"; }
# decided KEY JOB: whether the job starts now or has to wait.
decided() { reaches "$2" 'RUNNING|PENDING (Res|Pri|Dep|Beg|Job|Req|Nod)'; see "$1" squeue -h -j "$2" -o %T; }
# catch KEY SIGNAL: creates KEY.ready, and waits for the signal or for the file `go`.
catch() { local got=nothing; trap "got=$2" "$2"; touch "$1.ready"; poll '[ $got != nothing -o -e go ]'; say "$1" $got; }
# crowd KEY COUNT OPTION...: starts steps one after another, and observes how many run at once, and how many have run in the end.
crowd() {
  local index
  for index in $(seq "$2"); do
    local step=("${@:3}" sh -c "where >>$1.in.$index; await $1.go")
    # Slurm's srun does not say that it is waiting, so the first try uses --immediate.
    srun -I1 "${step[@]}" || { touch "$1.busy.$index"; srun "${step[@]}"; } &
    poll "[ -s $1.in.$index -o -e $1.busy.$index ]"
  done
  say "$1.together" "$(ls "$1".in.* | wc -l)"
  touch "$1.go"
  wait
  say "$1.all" "$(ls "$1".in.* | wc -l)"
}

# Output.

value() { local name all=(); for name; do all+=("${!name-unset}"); done; echo "[${all[*]}]"; }
masked() { sed -E "s/(^|[^0-9_.])$1([^0-9]|\$)/\1ID\2/"; }
# A task's rank, node and GPUs.
where() { echo "$SLURM_PROCID@$(</proc/sys/kernel/hostname)${CUDA_VISIBLE_DEVICES:+:$CUDA_VISIBLE_DEVICES}"; }

if [ "${BASH_SOURCE[0]}" = "$0" ]; then "${0##*/}" "$@"; fi
