# srun in a job and alone, salloc, and MPI.

### task-variables
job -N2 --ntasks-per-node=2 <<<'srun vars LOCALID NODEID GTIDS NTASKS STEP_NUM_TASKS STEP_NUM_NODES STEP_TASKS_PER_NODE CPUS_ON_NODE'

### variables-of-smaller-step
job -N2 --ntasks-per-node=2 <<<'srun -N1 -n1 vars NNODES JOB_NUM_NODES NTASKS TASKS_PER_NODE STEP_NODELIST JOB_CPUS_PER_NODE CPUS_ON_NODE'

### names-of-task-variables
srun -c2 -G1 --mem=1G bash -c 'for name in ${!SLURM*}; do say $name set; done'
#: listed SLURM_CONF SLURM_PRIO_PROCESS SLURM_WORKING_CLUSTER SLURM_SRUN_COMM_PORT SLURM_STEP_LAUNCHER_PORT SLURM_UMASK: Variables
#: listed SLURM_DISTRIBUTION SLURM_GPUS SLURM_JOB_GPUS SLURM_MEM_PER_NODE SLURM_JOB_*_TIME: Variables

### step-numbers
job <<<'for index in a b c; do see $index srun value SLURM_STEP_ID; done'

### one-task-of-many
job -N2 --ntasks-per-node=2 <<<'see task srun -n1 where'

### one-task-on-each-node
job -N2 --ntasks-per-node=4 <<<'sorted counted srun -n2 --ntasks-per-node=1 where; sorted implied srun --ntasks-per-node=1 where'
#: listed implied: Tasks of a step

### fewer-tasks
job -N2 --exclusive <<<'for count in 2 3 4 6; do sorted $count srun -n$count printenv SLURMD_NODENAME; done'

### step-on-named-node
job -N3 <<<'see named srun -N1 -n1 -w n2 where; sorted excluded srun -N2 -n2 -x n1 where; tried foreign srun -N1 -w n4 true'

### relative-step
job -N3 <<<'sorted tasks srun -r1 -N2 -n2 where'

### cyclic-step
job -N3 --ntasks-per-node=2 <<<'sorted tasks srun -m cyclic where'

### plane-distribution
sorted tasks srun -N2 -n4 -m plane=2 where
#: refused tasks: use block or cyclic

### step-too-large
job -n2 --mem=500 --gres=gpu:1 <<<'for option in -n3 -N2 -c4 --mem=3G --gres=gpu:2; do tried $option srun $option true; done'

### step-too-large-for-node
job -N2 --ntasks-per-node=2 <<<'sorted typed srun -N1 -n4 where; sorted inherited srun -N1 where'
#: listed typed inherited: Requests that Slurm refuses

### overcommitted-step
job <<<'sorted tasks srun -O -n3 where'

### step-cpus
job -c6 <<<'srun -n2 -c2 vars CPUS_PER_TASK CPUS_ON_NODE'

### cpus-imply-tasks
job -N2 -c6 <<<'sorted tasks srun -c2 where'

### cpus-imply-tasks-alone
see tasks srun --exclusive -c4 echo task
#: listed tasks: Tasks of a step

### x11
tried step srun --x11 true
#: warned step: X11 is not forwarded

### step-memory
job --mem=2G <<<'srun --mem=500 vars MEM_PER_NODE'

### changed-task-count
job -n4 <<<'export SLURM_NTASKS=2 SLURM_NPROCS=2; sorted tasks srun where'

### exclusive-steps
job -n2 <<<'crowd steps 4 --exclusive -n1'

### exact-steps
job -N2 --ntasks-per-node=2 <<<'crowd steps 5 --exact -N1 -n1'

### steps-with-cpus
job -c6 <<<'crowd steps 3 -n1 -c3'

### plain-steps
job -n2 <<<'crowd steps 3 -n1'
#: warned steps.together: other steps hold its CPUs

### overlapping-steps
job --gres=gpu:1 <<<'crowd steps 3 --overlap'

### steps-wait-for-memory
job -n4 --mem=1000 <<<'crowd steps 3 --exact -n1 --mem=400'

### steps-inherit-memory
job -n2 --mem=1000 <<<'crowd steps 2 --exact -n1'
#: listed steps.together: Steps

### steps-wait-for-gpus
job -n4 --gres=gpu:2 <<<'crowd steps 3 --exact -n1 --gres=gpu:1; sorted gpus cat steps.in.[12]'

### steps-inherit-gpus-per-task
job -n2 --gpus-per-task=1 <<<'crowd steps 3 --exact -n1; sorted gpus cat steps.in.[12]'

### one-step-on-each-node
job -N2 --gpus-per-node=4 <<<'crowd steps 3 -N1 -n1; sorted nodes cat steps.in.[12]'

### immediate-step
job <<<'srun --exact sh -c "touch up; await go" & await up; tried second srun --exact -I1 true; touch go; wait'

### nested-step
job -n2 --mem=1G <<<'see inner srun -n1 srun --overlap -n1 value SLURM_STEP_ID'

### step-from-outside
occupy -N2; sorted tasks srun --jobid=$J --overlap where

### step-without-gpus
job --gres=gpu:2 <<<'see task srun --gres=none where'

### step-with-some-gpus
job -N2 --gres=gpu:4 <<<'sorted each srun --gpus-per-node=2 where; sorted total srun -G2 where'

### gpu-variables-of-task
job -n2 --gpus-per-task=2 <<<'srun vars GPUS_ON_NODE STEP_GPUS JOB_GPUS'

### gpus-unbound
# Slurm 22.05 leaves the variable unset, which also means all GPUs of the node.
job -n4 --gpus-per-task=1 --gpu-bind=none <<<'see gpus srun sh -c "echo \${CUDA_VISIBLE_DEVICES-0,1,2,3}"'

### gpus-mapped
job -n2 --gres=gpu:4 <<<'for bind in map_gpu:3,1 mask_gpu:0x3,0xc per_task:2; do sorted $bind srun --gpu-bind=$bind where; done'

### gpus-single
sorted tasks srun -n4 --gres=gpu:4 --gpu-bind=single:1 where

### inherited-device-list
CUDA_VISIBLE_DEVICES=7 job --gres=gpu:2 <<<'see script where; CUDA_VISIBLE_DEVICES=1 see task srun where'

### highest-exit-code
status step srun -n3 sh -c 'exit $((SLURM_PROCID == 1 ? 9 : 2))'

### task-killed
status step srun sh -c 'kill -KILL $$'

### program-cannot-run
touch plain; job <<<'status missing srun absent; status forbidden srun ./plain'

### program-in-directory
printf '#!/bin/sh\necho local\n' >mine; chmod +x mine; see output srun mine

### failed-step-in-good-job
job <<<'srun false; srun -J named true'; accounted $J JobID JobName State ExitCode

### others-outlive-failed-task
status step srun -n2 sh -c '[ $SLURM_PROCID = 0 ] && touch gone && exit 4; await gone; sleep 1; say survivor yes'

### kill-on-bad-exit
status step srun -K -n2 sh -c '[ $SLURM_PROCID = 0 ] && await up && exit 4; touch up; exec sleep 999'

### wait-after-first-task
tried step srun -W1 -n2 sh -c '[ $SLURM_PROCID = 0 ] || exec sleep 999'

### background-step-ends-with-script
job <<<'srun sh -c "echo \$\$ >pid; touch up; exec sleep 999" & await up'; outcome end $J; poll "! kill -0 $(cat pid)"

### labels
sorted lines srun -l -N2 printf 'a\nb\n'

### wide-labels
sorted lines srun -l -n11 echo x

### streams-stay-apart
srun -Q sh -c 'echo one; echo two >&2' >out 2>err; see out cat out; see err cat err

### binary-output
seq 100000 | gzip -n >data; srun cat data >copy; tried equal cmp data copy

### file-for-each-task
job -N2 <<<'srun -o log-%s-%t-%n-%N where'; see files grep . log-*

### file-for-step
job -n2 <<<'srun -o out echo a; srun -o out echo b; srun -o out --open-mode=append -n1 echo c'; see file cat out

### input-reaches-all
seq 3 | see counts srun -N2 wc -l

### input-for-one
echo word | see read srun -n2 -i1 sh -c '[ $SLURM_PROCID = 0 ] || head -1'

### terminal
/usr/bin/python3 -c 'import pty; pty.spawn(["srun", "--pty", "bash", "-c", "tried terminal test -t 0"])'

### step-directory
mkdir a b; job <<<'see option srun -D $PWD/a pwd; cd b; see inherited srun pwd'

### step-export
job <<<'export A=1; see added srun --export=ALL,B=2 value A B; see only srun --export=PATH,B=2 value A B'

### multi-prog
printf '0 echo a\n1 echo b\n' >plan; sorted lines srun -n2 --multi-prog plan
#: refused lines: --multi-prog

### preserve-env
job -n2 <<<'see tasks srun -E -n1 value SLURM_NTASKS'
#: warned tasks: --preserve-env

### srun-alone
J=$(srun -c2 sh -c 'echo $SLURM_JOB_ID; exit 5'); accounted $J JobID JobName State ExitCode AllocCPUS

### srun-alone-on-nodes
sorted tasks srun -N2 --ntasks-per-node=2 --gpus-per-task=1 where

### srun-gives-up
occupy -N4 --exclusive; status srun srun -I1 true; status salloc salloc -I1 true

### srun-waits
occupy -N4 --exclusive; srun echo ran >out 2>err &
poll 'grep -q queued err'; touch go; wait; see out cat out; see messages sed -E 's/[0-9]+/ID/' err

### salloc-command
salloc -N2 --ntasks-per-node=2 --gres=gpu:1 layout JOB_NAME PROCID SUBMIT_DIR

### salloc-exit-code
status salloc salloc sh -c 'echo $SLURM_JOB_ID >id; exit 6'; outcome end $(cat id)

### salloc-shell
echo 'sorted tasks srun where' | salloc -N2

### salloc-without-shell
status salloc salloc -N2 --no-shell 2>err; J=$(sed -n 's/.*Granted job allocation //p' err)
[ -n "$J" ] && queued $J T j && sorted tasks srun --jobid=$J where && see files ls

### mpich-with-pmi2
sorted ranks srun -N3 --ntasks-per-node=2 --mpi=pmi2 reduce-mpich

### open-mpi-with-pmix
OMPI_MCA_btl=tcp,self OMPI_MCA_pml=ob1 PMIX_MCA_gds=hash job -N3 <<<'sorted ranks srun --mpi=pmix reduce-openmpi'

### mpi-settings-are-inherited
PMIX_MCA_gds=hash SLURM_MPI_TYPE=pmi2 job -n2 <<<'sorted ranks srun reduce-mpich; see setting value PMIX_MCA_gds'

### mpich-without-pmi
sorted ranks srun -n2 --mpi=none reduce-mpich

### mpi-abort
status step srun -n2 --mpi=pmi2 reduce-mpich abort
#: listed step: MPI

### mpirun-of-mpich
job -N2 --ntasks-per-node=2 <<<'sorted ranks mpirun.mpich reduce-mpich'

### mpirun-of-open-mpi
job --gpus=2 --cpus-per-gpu=2 <<<'sorted ranks mpirun.openmpi --bind-to none printenv OMPI_COMM_WORLD_RANK'

### step-takes-the-free-cpus
job -N2 --ntasks-per-node=2 <<'END'
srun --exact -N1 -n1 sh -c 'touch up; await go' & await up
sorted tasks srun -I2 --exact -n3 sh -c 'echo $SLURM_PROCID $SLURMD_NODENAME $SLURM_LOCALID $SLURM_STEP_TASKS_PER_NODE'
sorted ranks srun --exact -n3 --mpi=pmi2 reduce-mpich
touch go; wait
END

### step-takes-the-free-nodes
job -N2 --ntasks-per-node=2 <<'END'
srun --exact -N1 -n2 sh -c 'touch up; await go' & await up
sorted tasks srun -I2 --exact -N1-2 -n2 printenv SLURMD_NODENAME
touch go; wait
END

### one-task-runs-several-mpi-programs
sorted ranks srun --mpi=pmix sh -c 'reduce-mpich && reduce-mpich'

### slow-step-that-exits-at-its-time-limit
job <<<'tried step srun -t1 bash -c "trap \"exit 0\" TERM; sleep 200 & wait"; sleep 3; see state sacct -nP -j $SLURM_JOB_ID.0 -o State,ExitCode'
