# Idioms that combine several commands.

### idiom-first-node-is-master
job -N3 <<<'master=$(scontrol show hostnames | head -1); tried own test $master = $(hostname); sorted address srun getent hosts $master'

### idiom-head-and-workers
job -N3 --ntasks-per-node=1 -c2 --gpus-per-task=2 <<'END'
for node in $(scontrol show hostnames); do srun -N1 -n1 -w $node sh -c "see $node where; touch $node; await go" & done
await n1 n2 n3; touch go; wait
END

### idiom-host-file
job -N2 --ntasks-per-node=3 <<<'say hosts $(srun hostname | sort | uniq -c)'

### idiom-resubmit-self
script <<<'echo run >>runs; if [ $(wc -l <runs) -lt 3 ]; then sbatch -d afterany:$SLURM_JOB_ID $0; else touch last; fi'; await last; see runs cat runs

### idiom-find-own-script
job <<<'say path $(scontrol show job $SLURM_JOB_ID | sed -n "s/^ *Command=//p")'

### idiom-xargs
job -n2 <<<'seq 5 | sorted results xargs -P2 -n1 srun --exact -n1 echo'

### idiom-pipe-between-steps
job -n2 <<<'srun --exact -n1 seq 4 | see lines srun --exact -n1 wc -l'

### idiom-loop-over-lines
job <<<'seq 3 | while read line; do see line$line srun -i none echo $line; done'

### idiom-stop-at-failed-step
job <<<'set -e; srun sh -c "exit 7"; say continued yes'; outcome end $J

### idiom-exec-srun
script <<<'exec srun catch task USR1'; await task.ready; scancel -b -s USR1 $J; outcome end $J

### idiom-checkpoint-on-cancel
script <<<'trap : TERM; srun catch task TERM'; await task.ready; scancel $J; ended $J

### idiom-unset-job
job <<<'outer=$SLURM_JOB_ID; unset SLURM_JOB_ID SLURM_JOBID; tried separate test $(srun printenv SLURM_JOB_ID) != $outer'

### idiom-array-with-steps
job -a 1-2 -n2 <<<'srun -o log-%a-%t printenv SLURM_ARRAY_TASK_ID'; see files grep . log-*

### idiom-array-on-gpus
script -a 0-3 -w n1 --gres=gpu:1 <<<'echo $SLURM_JOB_GPUS >>gpus; touch up$SLURM_ARRAY_TASK_ID; await go'; await up{0..3}; sorted gpus cat gpus

### idiom-step-in-array-element
script -a 4 <<<'echo $SLURM_JOB_ID >id; touch up; await go'; await up; see task srun --overlap --jobid=$(cat id) where

### idiom-cleanup-after-array
submit -a 0-1 --wrap 'exit $SLURM_ARRAY_TASK_ID'; job -d afternotok:$J <<<'say ran yes'

### idiom-rename-running
job <<<'scontrol update JobId=$SLURM_JOB_ID JobName=better; queued $SLURM_JOB_ID j'

### idiom-export-reset
job --export=PATH <<<'export A=1; see option srun --export=ALL value A; unset SLURM_EXPORT_ENV; see variable srun value A'

### idiom-defaults-in-variables
SBATCH_GRES=gpu:2 SBATCH_MEM_PER_NODE=700 SBATCH_OUTPUT=log job <<<'vars GPUS_ON_NODE MEM_PER_NODE'; see files ls

### idiom-cpus-for-each-gpu
job -n2 --gpus-per-task=1 --cpus-per-gpu=3 <<<'layout CPUS_ON_NODE CPUS_PER_TASK'

### idiom-steps-with-one-gpu
job -N2 --ntasks-per-node=2 --gres=gpu:2 <<<'crowd steps 5 --exact -N1 -n1 --gres=gpu:1; sorted gpus cat steps.in.[1-4]'

### idiom-steps-on-whole-nodes
job -N2 --exclusive <<<'crowd steps 3 --exclusive -N1 -n1 -c8; sorted nodes cut -d: -f1 steps.in.[12]'

### idiom-steps-on-pairs-of-nodes
job -N4 --ntasks-per-node=1 <<<'crowd steps 2 -N2 -n2; say nodes $(cut -d@ -f2 steps.in.* | sort)'

### idiom-order-of-named-nodes
job -N3 <<<'sorted tasks srun -N2 -n2 -w n3,n1 where'

### idiom-repeated-node-names
job -w n2,n2,n3 <<<layout

### idiom-output-none
job -o none -e none -i none <<<'say ran yes'; see files ls

### idiom-spaces-in-paths
mkdir 'a b'; cd 'a b'; job -J 'c d' -o %x.log <<<'srun pwd'; see file cat 'c d.log'

### idiom-linked-directory
mkdir real; ln -s real link; cd link; job <<<'see script pwd; vars SUBMIT_DIR; see task srun printenv PWD'

### idiom-write-to-dev-stderr
job -o out -e err <<<'echo one >/dev/stderr; srun sh -c "echo two >/dev/stdout"'; see files cat out err

### idiom-no-gpus
job --gres=gpu:0 <<<'layout GPUS_ON_NODE'

### idiom-memory-units
for size in 2GB 2g 2048 1500000K 0.5G; do if submit -H --mem=$size --wrap true; then see $size squeue -h -j $J -o %m; else say $size failed; fi; done

### idiom-sbatch-in-salloc
salloc -n1 sbatch -W -N2 -n2 --wrap 'sorted tasks srun printenv SLURM_NODEID'
