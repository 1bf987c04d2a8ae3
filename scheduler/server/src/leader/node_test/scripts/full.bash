# One job of `node test --full`, on the host or in a container. It runs the check that TEST_CHECK names.

# devices MODE: runs devices.py, and ends the job with a report unless that succeeds.
devices() {
    limited 120 "$python" -c "$DEVICES_PY" "$1"
    case $? in
    0) return ;;
    3) report skipped "$TEST_CHECK" "" "$last" ;;
    *) report failed "$TEST_CHECK" "" "$last" ;;
    esac
    exit 0
}

# The scheduler compares both lists with the job's allocation.
check_filter() {
    if [[ $AZ_BATCHAI_GPU_COUNT == 0 ]]; then devices list; else devices use; fi
    fact gpus_used "$last"
    unset CUDA_VISIBLE_DEVICES
    devices list
    fact gpus_reachable "$last"
}

# all_reduce CHECK: reports a failure, or sets $transports to what NCCL used between the ranks.
all_reduce() {
    local line name
    transports=''
    if ! TEST_SOURCE=$ALL_REDUCE_PY limited 120 "$python" -c "$ALL_REDUCE_PY"; then
        if [[ -n $shares_gpu && $said != *"wrong sums"* ]]; then
            report skipped "$1" "" "not applicable: two ranks of NCCL cannot share the node's only GPU: $(cause)"
        else
            report failed "$1" "" "the all-reduce with $TEST_BACKEND failed: $(cause)"
        fi
        return 1
    fi
    for name in P2P SHM NET; do
        if [[ $said == *" via $name"* ]]; then transports+="${transports:+ and }$name"; fi
    done
    while IFS= read -r line; do
        if [[ $line == TRAINYARD-TEST* || $line == *"NCCL version "* ]]; then echo "$line"; fi
    done <<<"$said"
}

check_collective() {
    all_reduce collective && report passed collective "" "an all-reduce${shares_gpu:+ of two ranks on one GPU}${transports:+ over $transports} gives correct sums"
}

# NCCL uses /dev/shm only if it has no better way between two GPUs, and no shareable memory from the driver.
check_shm() {
    export NCCL_SHM_DISABLE=0 NCCL_P2P_DISABLE=1 NCCL_NVLS_ENABLE=0 NCCL_MNNVL_ENABLE=0 NCCL_NET_DISABLE_INTRA=1 NCCL_CUMEM_HOST_ENABLE=0
    all_reduce shm || return
    if [[ $transports == *SHM* ]]; then
        report passed shm "" "an all-reduce through the job's own /dev/shm gives correct sums"
    else
        report skipped shm "" "the all-reduce worked, but NCCL reported ${transports:-no transport} instead of SHM"
    fi
}

# Returns only if a rank exits. Otherwise Trainyard must stop the job.
check_hang() {
    local rank program=$AZ_BATCHAI_JOB_TEMP_DIR/hang.py errors=$AZ_BATCHAI_JOB_TEMP_DIR/hang-errors.txt
    echo "$HANG_PY" >"$program"
    for rank in 0 1; do
        NCCL_DEBUG=WARN RANK=$rank LOCAL_RANK=$rank WORLD_SIZE=2 "$python" "$program" 2>>"$errors" &
    done
    wait -n
    last="exit status $?" said=$(<"$errors")
    report failed hang "" "a rank exited instead of hanging: $(cause)"
}

export NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT
unset NCCL_DEBUG_FILE
# NCCL refuses two ranks on one GPU, unless NCCL_HOSTID makes them look like two hosts. NVIDIA does not support that, so a failure proves no fault.
shares_gpu=''
if [[ ${TEST_BACKEND-} == nccl && ${AZ_BATCHAI_GPU_COUNT-} == 1 ]]; then
    shares_gpu=yes
    export NCCL_NET=Socket NCCL_SOCKET_IFNAME=lo NCCL_IB_DISABLE=1
fi
find_python
if [[ -z $python ]]; then
    report skipped "$TEST_CHECK" "" "Python was not found; name an interpreter with --python, or an image that has one with --image"
    exit 0
fi
case $TEST_CHECK in
filter) check_filter ;;
p2p) devices peers && report passed p2p "" "$last" ;;
collective) check_collective ;;
shm) check_shm ;;
hang) check_hang ;;
esac
exit 0
