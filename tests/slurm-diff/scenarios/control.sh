# Arrays, dependencies, signals and changes to jobs.

### array-variables
job -a 2-8:3 <<<'see $SLURM_ARRAY_TASK_ID value SLURM_ARRAY_TASK_{MIN,MAX,STEP,COUNT}'

### array-list
job -a 7,1,3-4 <<<'see $SLURM_ARRAY_TASK_ID value SLURM_ARRAY_TASK_{MIN,MAX,COUNT}'

### array-files
job -a 0-1 <<<true; say default "$(ls slurm-* | masked $J)"
job -a 9-10 -o log-%3a <<<true; see padded ls log-*

### array-ids
job -a 0-2 <<<'echo $SLURM_JOB_ID >>ids'; say distinct $(sort -u ids | wc -l); tried shared grep -x $J ids
#: listed shared: Arrays

### array-throttle
script -a 0-4%2 <<<'touch up$SLURM_ARRAY_TASK_ID; await go'; await up0 up1; reaches $J JobArrayTaskLimit
sorted queue squeue -h -j $J -o '%K %T'

### array-in-order
job -a 1-3%1 <<<'echo $SLURM_ARRAY_TASK_ID >>order'; see order cat order

### array-throttle-raised
script -a 0-3%1 <<<'touch up$SLURM_ARRAY_TASK_ID; await go'; await up0
status update scontrol update JobId=$J ArrayTaskThrottle=3; await up1 up2; see started ls up*

### array-with-failure
job -a 0-2 <<<'exit $((SLURM_ARRAY_TASK_ID == 1))'; poll "[ \$(sacct -nX -j $J | grep -cE 'COMPLETED|FAILED') = 3 ]"
say rows "$(sacct -nXP -j $J -o JobID,State | masked $J | sort)"

### array-pending-rows
submit -H -a 1-3,7%2 --wrap true; say joined "$(squeue -h -o %i | masked $J)"; say single "$(squeue -hr -o %i | masked $J)"

### array-cancel-elements
submit -H -a 0-5 --wrap true; scancel ${J}_1 "${J}_[3-4]"; sorted left squeue -hr -o %K

### array-element-cancels-itself
job -a 0-2%1 <<<'if [ $SLURM_ARRAY_TASK_ID = 0 ]; then scancel $SLURM_JOB_ID; else say ran$SLURM_ARRAY_TASK_ID yes; fi'

### array-element-finds-itself
job -a 0-2%1 <<<'see rows$SLURM_ARRAY_TASK_ID squeue -h -j $SLURM_JOB_ID -t R -o %K'

### afterok
occupy; first=$J; submit -d afterok:$J --wrap 'tried late test -e go'; decided state $J; queued $J r
say dependency "$(squeue -h -j $J -o %E | masked $first)"; touch go; ended $J

### dependency-variable
submit -H --wrap true; first=$J; script -d afterok:$J <<<"say text \$(value SLURM_JOB_DEPENDENCY | masked $J)"; scontrol release $first; ended $J

### afterok-of-failure
submit --wrap 'await go; false'; submit -d afterok:$J --wrap true; touch go
poll "squeue -h -t all -j $J -o '%T %r' | grep -qE 'Never|CANCELLED'"; see state squeue -h -t all -j $J -o %T
#: listed state: Dependencies

### kill-on-invalid-dependency
submit --wrap 'await go; false'; submit -d afterok:$J --kill-on-invalid-dep=yes --wrap true; touch go; outcome end $J

### afternotok
submit --wrap false; job -d afternotok:$J <<<'say ran yes'

### afterany-of-cancelled
submit -H --wrap true; first=$J; submit -d afterany:$J --wrap 'say ran yes'; scancel $first; ended $J

### after-start
occupy; job -d after:$J <<<"queued $J T"

### dependency-without-type
submit --wrap 'touch first; false'; job -d $J <<<'tried late test -e first'

### several-dependencies
job <<<true; first=$J; occupy; submit -d afterok:$first:$J --wrap true; decided state $J; touch go; outcome end $J

### dependency-on-array
submit -a 0-2%1 --wrap 'touch part$SLURM_ARRAY_TASK_ID'; job -d afterok:$J <<<'see parts ls part*'

### dependency-on-element
submit -a 0-1 --wrap '[ $SLURM_ARRAY_TASK_ID = 0 ] || await go'; job -d afterok:${J}_0 <<<'say ran yes'

### aftercorr
submit -a 0-1 --wrap '[ $SLURM_ARRAY_TASK_ID = 0 ] || await go'
submit -a 0-1 -d aftercorr:$J --wrap 'touch part$SLURM_ARRAY_TASK_ID'; await part0; see early ls part*; touch go; ended $J; see late ls part*

### singleton
occupy -J chain; submit -J chain -d singleton --wrap true; decided same $J
job -J other -d singleton <<<'say other ran'

### either-dependency
submit -H --wrap true; tried either sbatch -d "afterok:$J?afternotok:$J" --wrap true; tried delayed sbatch -d after:$J+5 --wrap true
#: refused either delayed: --dependency

### unknown-dependency
tried job sbatch -d afterok:999999 --wrap true; tried type sbatch -d before:1 --wrap true
#: refused job: there is no job

### dependency-removed
submit -H --wrap true; submit -d afterok:$J --wrap 'say ran yes'; scontrol update JobId=$J Dependency= && ended $J

### hold-and-release
submit -H --wrap true; queued $J T r; scontrol release $J; outcome end $J

### hold-later
submit -b now+1hour --wrap true; scontrol hold $J; queued $J T r

### begin-time
submit -b "$(date -d '+2 days' +%F)T08:30" --wrap true; reaches $J BeginTime; SLURM_TIME_FORMAT=%R queued $J S
scontrol update JobId=$J StartTime=now && outcome end $J

### update-pending
submit -H -t60 --mem=1G --wrap true; scontrol update JobId=$J TimeLimit=30 JobName=new Comment=why MinMemoryNode=2048 ExcNodeList=n1; queued $J l j k m x

### update-nodes
submit -H -N1 --wrap 'vars NNODES'; scontrol update JobId=$J NumNodes=2-2; scontrol release $J; ended $J

### shorten-running
occupy -t60; scontrol update JobId=$J TimeLimit=20; queued $J l

### cancel-pending
submit -H --wrap true; scancel $J; outcome end $J

### cancel-running
script <<<'touch up; exec sleep 999'; await up; scancel $J; outcome end $J; accounted $J State ExitCode; tried told grep 'CANCELLED AT' slurm-$J.out

### cancel-runs-trap
script <<<'. words.sh; trap "say trapped TERM; exit" TERM; touch up; while :; do sleep 0.1; done'; await up; scancel $J; outcome end $J

### cancel-by-name
for name in a b a; do submit -H -J $name --wrap true; done; scancel -n a; see left squeue -h -o %j

### cancel-by-state
occupy; submit -H --wrap true; scancel -u $USER -t PENDING; see left squeue -h -o %T

### cancel-nothing
status unknown scancel 999999; status bare scancel; status word scancel abc

### cancel-step
script <<<'status step srun sh -c "touch up; exec sleep 999"'; await up; scancel $J.0; outcome end $J

### signal-to-tasks
script <<<'trap "say script USR1" USR1; srun catch task USR1'; await task.ready; scancel -s USR1 $J; outcome end $J

### signal-to-script
script <<<'srun catch task USR1 & . words.sh; catch script USR1; touch go; wait'; await task.ready script.ready; scancel -b -s USR1 $J; ended $J

### signal-to-all
script <<<'. words.sh; catch script USR2'; await script.ready; scancel -f -s USR2 $J; ended $J

### signal-without-handler
script <<<'touch up; exec sleep 999'; await up; scancel -b -s USR1 $J; outcome end $J

### srun-forwards-signal
srun catch task USR1 & await task.ready; kill -USR1 $!; status srun wait $!

### srun-terminated
srun sh -c 'touch up; exec sleep 999' & await up; kill $!; status srun wait $!

### requeue-forbidden
occupy --no-requeue; tried requeue scontrol requeue $J

### requeue-and-hold
occupy; scontrol requeuehold $J; reaches $J PENDING; shown "job $J" JobState Restarts

### slow-requeue
job -o out --open-mode=append <<<'echo run ${SLURM_RESTART_COUNT-0}; [ -n "$SLURM_RESTART_COUNT" ] || { scontrol requeue $SLURM_JOB_ID; exec sleep 999; }'
see runs grep ^run out; poll "sacct -nX -j $J | grep -q COMPLETED"; see states sacct -nXPD -j $J -o State

### slow-requeue-of-failure
job <<<'[ -n "$SLURM_RESTART_COUNT" ] && touch again'; scontrol requeue $J && await again && say ran again

### slow-time-limit
job -t1 <<<'exec sleep 999'; outcome end $J; accounted $J State ExitCode; tried told grep 'DUE TO TIME LIMIT' slurm-$J.out

### slow-warning-for-script
job -t3 --signal=B:USR1@135 <<<'. words.sh; catch script USR1'; outcome end $J

### slow-warning-for-tasks
job -t3 --signal=USR1@135 <<<'srun catch task USR1'; outcome end $J
