# Reports which GPUs a container with one GPU can see, and whether CUDA starts there. The image needs nothing but bash.

opened=0
for device in /dev/nvidia[0-9]* /dev/dri/renderD*; do
    if [[ $device == /dev/dri/* && $TEST_GPU_KIND != amd ]]; then continue; fi
    refusal=$({ LC_ALL=C : <"$device"; } 2>&1)
    if [[ -c $device && $refusal != *"not permitted"* && $refusal != *denied* ]]; then opened=$((opened + 1)); fi
done
fact container_devices "$opened"
if have nvidia-smi; then
    if limited 30 nvidia-smi -L; then fact container_gpus "$said"; else fact container_error "nvidia-smi fails: $last"; fi
fi
if [[ $TEST_GPU_KIND =~ nvidia|mig && -x ${TRAINYARD_CUDA_CHECK-} ]]; then
    limited 60 "$TRAINYARD_CUDA_CHECK"
    case $? in
    10) fact container_cuda_error "$last" ;;
    11) fact container_cuda_missing "$last" ;;
    12) fact container_too_new "$last" ;;
    esac
fi
TEST_PYTHON='' find_python
report_tool image_tool
exit 0
