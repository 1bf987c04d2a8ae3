# The checks of one node that run directly on its host.

# check_directory CHECK SUBJECT DIRECTORY OUTCOME: OUTCOME is reported if the job is not permitted to write there.
check_directory() {
    # The file is removed first, so that a job that is stopped leaves nothing behind.
    # shellcheck disable=SC2016
    if LC_ALL=C limited 30 bash -ec '
        file=$(mktemp -p "$1" .trainyard-test.XXXXXX)
        exec 3>"$file" 4<"$file"
        rm "$file"
        dd if=/dev/zero bs=64k count=16 conv=fsync status=none >&3
        cmp -n 1048576 /dev/zero - <&4' write "$3"; then
        report passed "$1" "$2" "writable"
    elif [[ $last == *"Permission denied" || $last == *"Read-only file system" ]]; then
        report "$4" "$1" "$2" "not writable by the account $USER: ${last##*: }"
    else
        report failed "$1" "$2" "not writable: ${last##*: }"
    fi
}

check_storage() {
    local path
    check_directory disk "" "$AZ_BATCHAI_JOB_TEMP_DIR" failed
    while IFS= read -r path; do
        # A volume may be read-only on purpose.
        if [[ -n $path ]]; then check_directory storage "$path" "$AZ_BATCHAI_MOUNT_ROOT/$path" warning; fi
    done <<<"$TEST_VOLUMES"
    while IFS= read -r path; do
        if [[ -n $path ]]; then check_directory storage "$path" "$path" failed; fi
    done <<<"$TEST_STORAGE"
    if [[ -z $TEST_VOLUMES$TEST_STORAGE ]]; then
        report skipped storage "" "the node has no cluster volumes; name a shared directory with --storage"
    fi
}

# Each GPU gets its own process, because a process sees only one MIG instance and one GPU may hang. Sets $works if all GPUs do.
check_cuda() {
    local visible names=() place=0
    works=''
    if [[ -z $python ]]; then
        report skipped cuda "" "${TEST_PYTHON:-python3} does not run on the host; install python3, or name an interpreter with --python"
        return
    fi
    IFS=, read -ra names <<<"$TEST_GPUS"
    for visible in ${CUDA_VISIBLE_DEVICES//,/ }; do
        local subject="GPU ${names[place++]-$visible}"
        if [[ $TEST_GPU_KIND == amd ]]; then
            HIP_VISIBLE_DEVICES=$visible limited 90 "$python" -c "$CUDA_PY"
        else
            CUDA_VISIBLE_DEVICES=$visible limited 90 "$python" -c "$CUDA_PY"
        fi
        case $?:$last in
        0:CUDA* | 0:HIP*)
            report passed cuda "$subject" "initialised; memory written and read back"
            fact gpu_api "$last"
            works=${works:-yes}
            ;;
        3:*)
            if [[ $TEST_GPU_KIND == declared ]]; then last="the GPUs are only declared in agent.toml, and $last"; fi
            report skipped cuda "" "$last"
            return
            ;;
        *)
            report failed cuda "$subject" "$last"
            works=no
            ;;
        esac
    done
}

# An all-reduce between the GPUs of this node. The scheduler reads the bandwidth from the output.
check_nccl() {
    local -x NCCL_DEBUG=${NCCL_DEBUG:-WARN}
    if have all_reduce_perf; then
        limited 120 all_reduce_perf "${PERF_ARGUMENTS[@]}"
    elif [[ $torch == pytorch && $works == yes ]]; then
        TEST_BACKEND=nccl TEST_SOURCE=$ALL_REDUCE_PY limited 180 "$python" -c "$ALL_REDUCE_PY"
    else
        report skipped nccl "" "this needs working GPUs, and all_reduce_perf of nccl-tests in the PATH or PyTorch for GPUs (see --python)"
        return
    fi
    local status=$?
    echo "$said"
    if ((status == 0)); then
        report passed nccl "" "all-reduce between the node's GPUs"
    else
        report failed nccl "" "the all-reduce between the node's GPUs failed: $(cause)"
    fi
}

# Prints the RDMA ports whose link layer is $1, without those that only manage NVSwitches.
rdma_ports() {
    local port device state ports=''
    for port in /sys/class/infiniband/*/ports/*; do
        device=${port%/ports/*}
        device=${device##*/}
        if [[ $(cat "$port/link_layer" 2>/dev/null) == "$1" && ,${TRAINYARD_NVSWITCH_ADAPTERS-}, != *,"$device",* ]]; then
            state=$(cat "$port/state")
            ports+="${ports:+, }$device:${port##*/} ${state#*: } $(cat "$port/rate" 2>/dev/null)"
        fi
    done
    echo "$ports"
}

report_network() {
    local interface=${GLOO_SOCKET_IFNAME-}
    fact infiniband "$(rdma_ports InfiniBand)"
    fact roce "$(rdma_ports Ethernet)"
    fact infiniband_disabled "${NCCL_IB_DISABLE-}"
    fact interface "$interface"
    fact interface_mbps "$(cat "/sys/class/net/$interface/speed" 2>/dev/null)"
}

# A library or a device file can be imitated, but the file opens only if the kernel has its driver.
report_driver() {
    local device
    for device in /dev/nvidiactl /dev/dxg /dev/kfd; do
        if [[ $device == /dev/kfd && $TEST_GPU_KIND != amd ]]; then continue; fi
        if [[ -c $device ]] && limited 20 dd if="$device" count=0; then fact driver_device "$device"; fi
    done
    if limited 20 head -n 1 /proc/driver/nvidia/version; then fact kernel_module "${last%% (*}"; fi
}

check_storage
find_python
if [[ -z $python && -n ${TEST_PYTHON-} ]]; then report warning python "" "$TEST_PYTHON does not run: $last"; fi
if [[ -n $python ]] && limited 20 "$python" --version; then fact python "$last"; fi
for program in podman docker apptainer nvidia-ctk trainyard-agent; do
    if have "$program" && limited 20 "$program" --version; then fact "$program" "${said%%$'\n'*}"; fi
done
runtimes=''
for program in podman docker apptainer enroot; do
    if have "$program"; then runtimes+="${runtimes:+ }$program"; fi
done
fact container_runtimes "$runtimes"
report_tool host_tool
report_network
if [[ $AZ_BATCHAI_GPU_COUNT == 0 ]]; then
    report skipped cuda "" "the node offers no GPUs"
else
    if have nvidia-smi && limited 30 nvidia-smi --query-gpu=driver_version --format=csv,noheader; then fact driver "$last"; fi
    check_cuda
    report_driver
    if [[ $TEST_GPU_KIND != amd ]]; then check_dcgm; fi
    if [[ $AZ_BATCHAI_GPU_COUNT != 1 && $TEST_GPU_KIND != mig ]]; then check_nccl; fi
fi
exit 0
