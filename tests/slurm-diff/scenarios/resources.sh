# What a job gets: nodes, CPUs, memory and GPUs, and when it has to wait for them.

### one-cpu
job <<<'layout'

### threads
job -c6 <<<'layout CPUS_PER_TASK'

### tasks-fill-nodes
job -n16 <<<'layout NPROCS'

### tasks-spill-over
job -n10 <<<'layout'
#: listed JOB_CPUS_PER_NODE TASKS_PER_NODE tasks: Job size

### tasks-on-two-nodes
job -N2 -n4 <<<'layout'
#: listed JOB_CPUS_PER_NODE TASKS_PER_NODE tasks: Job size

### odd-tasks
job -N2 -n3 <<<'layout'
#: listed JOB_CPUS_PER_NODE: Job size

### tasks-per-node
job -N2 --ntasks-per-node=3 <<<'layout NTASKS_PER_NODE'

### nodes-from-tasks
job -n6 --ntasks-per-node=2 <<<'layout'

### wide-tasks
job -n3 -c5 <<<'layout'

### more-nodes-than-tasks
job -N4 -n2 <<<'layout'

### node-range
job -N2-4 <<<'layout'

### node-maximum
job --nodes=-4 <<<'layout'

### fewest-nodes
job -N2-4 --use-min-nodes <<<'layout'

### whole-nodes
job -N2 --exclusive <<<'layout'
#: listed tasks: `--exclusive`

### overcommitted-job
job -N1 -n10 -O <<<'layout OVERCOMMIT'
#: listed JOB_CPUS_PER_NODE: Job size

### minimum-cpus
job --mincpus=3 <<<'layout'

### cyclic-job
job -N2 --ntasks-per-node=2 -m cyclic <<<'layout DISTRIBUTION'

### named-nodes
job -w 'n[2,4]' <<<'layout'

### some-named-nodes
tried submitted sbatch -N2 -w n3 --wrap true
#: refused submitted: --nodelist with fewer nodes

### excluded-nodes
job -N2 -x n1,n3 <<<'layout'

### feature
job -N2 -C big <<<'layout'

### either-feature
job -N4 -C 'big|fast' <<<'layout'

### gres
job --gres=gpu:2 <<<'layout GPUS_ON_NODE JOB_GPUS GPUS_PER_NODE'

### gres-without-count
job --gres=gpu <<<'layout'

### gpus-per-node
job -N2 --gpus-per-node=4 --ntasks-per-node=4 <<<'layout GPUS_PER_NODE'

### gpus-per-task
job -n4 --gpus-per-task=2 <<<'layout GPUS_PER_TASK'

### gpus-per-task-and-node
job -n4 --gpus-per-task=1 --gres=gpu:2 <<<layout

### minimum-cpus-with-gpus
job -N1 --ntasks-per-node=2 --mincpus=4 --gpus=4 <<<'vars CPUS_ON_NODE'
#: listed CPUS_ON_NODE: Job size

### gpus-per-task-alone
tried submitted sbatch --gpus-per-task=1 --wrap true
#: listed submitted: Requests that Slurm refuses

### range-with-tasks-per-node
job -N2-3 --ntasks-per-node=1 <<<'vars NNODES'
#: listed NNODES: Job size

### total-gpus
job -G8 <<<'layout GPUS'

### odd-total-gpus
job -G5 <<<'layout'
#: warned tasks: --gpus=5 is rounded up

### six-gpus
job -G6 <<<'layout'
#: listed tasks: Job size

### cpus-per-gpu
job -G2 --cpus-per-gpu=3 <<<'layout CPUS_PER_GPU'

### tasks-per-gpu
job -G2 --ntasks-per-gpu=2 <<<'layout'

### whole-node-with-gres
job --exclusive --gres=gpu:2 <<<'layout GPUS_ON_NODE'

### memory-per-node
job --mem=1500M <<<'layout MEM_PER_NODE'

### memory-per-cpu
job -n4 --mem-per-cpu=7G <<<'layout MEM_PER_CPU MEM_PER_NODE'

### memory-per-gpu
job -G2 --mem-per-gpu=2G <<<'layout MEM_PER_GPU'

### node-list
job -N3 <<<'vars JOB_NODELIST; see names scontrol show hostnames'
#: listed JOB_NODELIST: Node lists

### node-file
printf 'n2\nn3\n' >nodes; job -F nodes <<<'see names scontrol show hostnames'

### too-large
for option in -N5 -n33 -c9 --mem=17000 --gres=gpu:5 -G17; do tried $option sbatch $option --wrap true; done

### contradictions
tried memory sbatch --mem=1G --mem-per-cpu=1G --wrap true
tried cpus sbatch -G1 -c2 --cpus-per-gpu=2 --wrap true
tried tasks sbatch -N1 -n4 --ntasks-per-node=2 --wrap true
tried nodes sbatch -w n1 -x n1 --wrap true
tried gpus sbatch -N1 -n4 --gpus-per-task=1 --gres=gpu:2 --wrap true

### too-few-matching-nodes
tried feature sbatch -N3 -C big --wrap true
tried both sbatch -C 'big&fast' --wrap true
tried excluded sbatch -N4 -x n1 --wrap true

### waits-for-cpus
occupy -w n1 -c6
submit -w n1 -c2 --wrap 'await go'; decided fits $J
submit -w n1 --wrap 'await go'; decided more $J; touch go; outcome end $J

### quarters-of-a-node
for index in 1 2 3 4 5; do submit -w n1 --mem=4000M --wrap 'await go'; decided job$index $J; done

### all-memory
occupy -w n1 --mem=0; say reported "[$(squeue -h -O tres-alloc:80 | grep -o "mem=[^,]*")]"
submit -w n1 --mem=100 --wrap 'await go'; decided beside $J
#: listed reported: Reports

### jobs-have-different-gpus
occupy -w n1 --gres=gpu:2; job -w n1 --gres=gpu:2 <<<'vars JOB_GPUS'
submit -w n1 --gres=gpu:3 --wrap 'await go'; decided more $J

### exclusive-keeps-others-out
occupy -w n1 --exclusive; submit -w n1 --wrap 'await go'; decided beside $J

### exclusive-waits
occupy -w n1; submit -w n1 --exclusive --wrap 'await go'; decided beside $J

### exclusive-to-user
occupy -w n1 --exclusive=user; submit -w n1 --wrap 'await go'; decided beside $J
#: listed beside: `--exclusive`

### scattered-gpus
occupy -N4 --gres=gpu:3; job -n4 --gpus-per-task=1 <<<layout

### scattered-cpus
occupy -N4 -c6; job -n8 <<<layout

### range-on-busy-nodes
occupy -w n1 --exclusive; job -N2-4 <<<layout

### order-of-submission
occupy -N4 --exclusive
for name in a b c; do submit -N4 --exclusive --wrap "echo $name >>order"; done
touch go; ended $J; see order cat order
