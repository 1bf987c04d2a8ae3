# Heterogeneous jobs. The scenarios name the nodes, because Slurm and Trainyard may choose different ones.

### het-variables
job -J pair --exclusive -n2 -c2 --mem=100 -w n1 : --exclusive -N2 --ntasks-per-node=2 --gpus-per-task=1 -w n3,n4 <<'END'
vars HET_SIZE NNODES NTASKS JOB_NODELIST JOB_NODELIST_HET_GROUP_0 JOB_NAME_HET_GROUP_1
for name in JOB_NUM_NODES JOB_CPUS_PER_NODE TASKS_PER_NODE NTASKS NPROCS NTASKS_PER_NODE CPUS_PER_TASK GPUS_PER_TASK MEM_PER_NODE JOB_PARTITION JOB_ACCOUNT JOB_QOS; do
  vars ${name}_HET_GROUP_{0,1}
done
see hosts scontrol show hostnames $SLURM_JOB_NODELIST_HET_GROUP_1
say offsets $((SLURM_JOB_ID_HET_GROUP_0 - SLURM_JOB_ID)) $((SLURM_JOB_ID_HET_GROUP_1 - SLURM_JOB_ID))
see task srun --het-group=1 -N1 -n1 bash -c 'value SLURM_{HET_SIZE,JOB_NAME,ARRAY_JOB_ID,NTASKS_HET_GROUP_0}; echo $((SLURM_JOB_ID - SLURM_JOB_ID_HET_GROUP_0))'
END

### het-groups
job -n2 -w n1 : -N2 --ntasks-per-node=2 --gpus-per-task=1 -w n2,n3 : -n1 -w n4 <<'END'
sorted default srun where
sorted second srun --het-group=1 where
sorted range srun -l --het-group=0-2 where
sorted list srun --het-group=0,2 where
sorted whole srun --het-group=0,1 bash -c 'value SLURM_{PROCID,LOCALID,NODEID,GTIDS,NTASKS,NNODES,STEP_TASKS_PER_NODE} && scontrol show hostnames $SLURM_STEP_NODELIST | xargs'
sorted nested srun --het-group=2 srun --overlap where
tried missing srun --het-group=3 true
END

### het-colon
job -w n1 : -n2 -w n2 <<'END'
sorted programs srun -l echo a : echo b
sorted shared srun -n1 : -n1 where
sorted swapped srun --het-group=1 -n1 echo a : --het-group=0 echo b
srun -o one where : where; sorted one cat one
srun -o 'rank-%t' where : where; sorted ranks cat rank-*
tried unfinished srun where : -n1
tried twice srun --het-group=1 where : where
tried surplus srun where : where : where
status highest srun sh -c 'exit 3' : sh -c 'exit 5'
status killed srun -K sh -c 'await started; exit 3' : -n1 sh -c 'touch started; exec sleep 600'
END

### het-wait
job -w n1 : -w n2 <<<'tried waited timeout 60 srun -W1 true : sleep 600; say quick $((SECONDS < 50))'

### het-colon-in-plain-job
job -N2 <<<'tried one srun --het-group=1 true; tried colon srun -N1 true : -N1 true'
#: refused colon: no component 1

### het-directives
script -H <<'END'
#SBATCH -J first -t7 --comment=note --mem=100 -c2 -C fast -x n1 --gres=gpu:1 --no-requeue -D /tmp
#SBATCH hetjob
#SBATCH -n3
#SBATCH packjob
#SBATCH -J third -t9
END
sorted rows squeue -h -j $J -o '%K %j %l %C %f %x %k %Z %r'
for offset in 1 2; do see requeue$offset bash -c "scontrol -o show job $J+$offset | grep -o 'Requeue=.'"; done

### het-command-line
script -H -t3 -c3 <<<$'#SBATCH -t7\n#SBATCH hetjob\n#SBATCH -t9 -J second'; sorted repeated squeue -h -j $J -o '%j %l %C'
script -H -t3 : -c2 : -c4 <<<$'#SBATCH -t7\n#SBATCH hetjob\n#SBATCH -t9 -J second -n2'; sorted parts squeue -h -j $J -o '%j %l %C'
submit -H --wrap true : -n2; sorted wrapped squeue -h -j $J -o '%j %C'
tried array sbatch -H -a 1-2 : -n1 job.sh
tried colon sbatch -H <<<$'#!/bin/sh\n#SBATCH -n1 : -n2'

### het-ids
submit -H -n1 : -n2 --wrap true; ids() { "$@" | sed "s/$J/ID/g; s/$((J + 1))/NEXT/g" | tr -s ' '; }
sorted whole ids squeue -h -j $J -o '%i %A %F %K'
sorted fields ids squeue -h -j $J -O HetJobID,HetJobOffset,HetJobIDSet
see number ids squeue -h -j $((J + 1)) -o %i
see shown ids bash -c "scontrol -o show job $J+1 | cut -d' ' -f1-5"
scontrol update JobId=$J Comment=all; scontrol update JobId=$J+1 Comment=one; sorted comments ids squeue -h -j $J -o '%i %k'
tried alone scancel $J+1; scancel $J; settled $J; sorted cancelled ids sacct -nXP -j $J -o JobID,JobIDRaw

### het-failure
job -w n1 : -w n2 <<<'srun --het-group=1 true; exit 3'; accounted $J JobID State ExitCode
see component sacct -nXP -j $J+1 -o NodeList
status waited sbatch -W -n1 : -n1 --wrap 'exit 4'

### het-cancel-component
script -w n1 : -w n2 : -w n3 <<<'touch up; await go; tried gone srun --het-group=1 true; see left srun --het-group=2 where'
await up; scancel $J+1; poll "[ \$(squeue -h -j $J | wc -l) = 2 ]"; touch go; outcome states $J

### het-cancel-first
script -n1 : -n1 <<<'touch up; await go'; await up; scancel $J+0; outcome states $J

### het-dependency
submit -H -n1 : -n1 --wrap true; first=$J
submit -d afterok:$first -n1 : -n1 --wrap true; reaches $J Dependency; see waiting bash -c "squeue -h -j $J -o %E | masked $first"
scontrol release $first; outcome states $J

### het-signal
script -w n1 : -w n2 <<<'srun catch first USR1 : catch second USR1'; await first.ready second.ready; scancel -s USR1 $J; ended $J

### het-salloc
sorted tasks salloc -w n1 : -n2 -w n2 bash -c 'vars HET_SIZE NTASKS_HET_GROUP_1; srun --het-group=1 where; srun -l echo a : echo b'

### het-dependency-on-salloc
salloc -n1 : -n1 bash -c 'sbatch --parsable -d afterok:$SLURM_JOB_ID --wrap true >id; reaches $(<id) Dependency; see waiting bash -c "squeue -h -j $(<id) -o %E | masked $SLURM_JOB_ID"'
outcome state $(<id)

### het-srun-alone
sorted tasks srun -l -w n1 where : -n2 -w n2 where
status status srun true : sh -c 'exit 3'
