#!/bin/bash
# A stand-in trainer for the goodput benchmark. It sleeps through its steps, checkpoints, and records how far it has come.
#
# usage: trainer ROOT NAME KIND STEPS HANG_AT STEP_MICROSECONDS CHECKPOINT_STEPS SILENT_STEPS
#
# ROOT/work is shared by all nodes, and ROOT/node is the node on which the trainer runs. The loop starts no processes, because a
# scheduler could take them for progress.
root=$1 name=$2 kind=$3 steps=$4 hang_at=$5 step_us=$6 checkpoint_steps=$7 silent_steps=$8
work=$root/work/$name node=$root/node
exec {never}<>"$root/never"

# Sets the utilisation that the imitated driver reports. Files are overwritten in place, so that readers never find them empty.
gpus() {
  [[ $1 == "$busy" ]] && return
  busy=$1
  printf 'busy %d%03d\n' 0 "$1" 1 "$1" 2 "$1" 3 "$1" 4 "$1" 5 "$1" 6 "$1" 7 "$1" 1<>"$node/driver"
}

# Takes the time of one step, and fails on broken hardware.
compute() {
  [[ -e $node/broken ]] && { echo "RuntimeError: CUDA error: unknown error" >&2; exit 1; }
  # A real write could fit into the little space that a daemon frees, and steps on an unhealthy node must never count.
  [[ -e $node/disk/filler ]] && { echo "OSError: [Errno 28] No space left on device" >&2; exit 1; }
  ((due += step_us, left = due - ${EPOCHREALTIME/[.,]/}, left > 0)) || return 0
  printf -v left '%d.%06d' $((left / 1000000)) $((left % 1000000))
  read -r -t "$left" -u "$never"
}

if [[ $kind == idle ]]; then
  gpus 0
  read -r -u "$never"
fi

step=0 due=${EPOCHREALTIME/[.,]/}
[[ -s $work.checkpoint ]] && read -r step <"$work.checkpoint"
case $kind in
compile) silent_from=0 ;;
evaluate | save) silent_from=$((steps / 2)) ;;
*) silent_from=$steps ;;
esac
# Only the first compilation is useful work.
if [[ $kind == compile ]] && ((step > 0)); then
  gpus 0
  for ((i = 0; i < silent_steps; i++)); do compute; done
fi

while ((step < steps)); do
  if ((step >= silent_from && step < silent_from + silent_steps)); then
    case $kind in
    compile) gpus 0 ;;
    evaluate) gpus 95; read -r -N 262144 _ <"$root/dataset" ;;
    save) gpus 0; printf '%65536s' 1<>"$work.weights" ;;
    esac
    compute
    ((++step))
  else
    gpus 95
    # A stuck collective keeps the GPUs busy.
    if ((step == hang_at)) && [[ ! -e $work.hung ]]; then
      : >"$work.hung"
      read -r -u "$never"
    fi
    compute
    ((++step))
    echo "step $step loss 0.$((1000000 - step))"
    ((step % checkpoint_steps)) || printf '%10d\n' "$step" 1<>"$work.checkpoint"
  fi
  printf '%10d\n' "$step" 1<>"$work.position"
done
printf '%10d\n' "$step" 1<>"$work.checkpoint"
