# Functions for the jobs of a node test. Settings arrive in environment variables named TEST_*.

# report OUTCOME CHECK SUBJECT MESSAGE, or: report fact NAME "" VALUE
report() {
    printf '\nTRAINYARD-TEST\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4//[$'\t\r\n']/ }"
}

fact() {
    if [[ -n $2 ]]; then report fact "$1" "" "$2"; fi
}

have() {
    command -v "$1" >/dev/null
}

# limited SECONDS COMMAND...: runs a command that may hang. Sets $said to its output, and $last to the last line of that.
limited() {
    local seconds=$1 status
    shift
    if have timeout; then said=$(timeout -k 2 "$seconds" "$@" 2>&1); else said=$("$@" 2>&1); fi
    status=$?
    last=${said##*$'\n'}
    if ((status == 124)); then last="no response within $seconds s"; fi
    last=${last:-exit status $status}
    return $status
}

# Prints the first error and NCCL's last warning from $said. The last line of a failed rank rarely has the cause.
cause() {
    local line exception='' warning=''
    while IFS= read -r line; do
        case $line in
        *"NCCL WARN"*) warning="; NCCL WARN${line#*NCCL WARN}" ;;
        *Error:* | *"wrong sums" | *"Out of bounds values"*FAILED* | *"Test "*"failure "*) exception=${exception:-$line} ;;
        esac
    done <<<"$said"
    echo "${exception:-$last}$warning"
}

# Sets $python to an interpreter, with PyTorch if possible, and $torch to pytorch, pytorch-cpu or nothing.
find_python() {
    local candidate candidates=(python3 python /usr/bin/python3)
    if [[ -n ${TEST_PYTHON-} ]]; then candidates=("$TEST_PYTHON"); fi
    python='' torch=''
    for candidate in "${candidates[@]}"; do
        limited 60 "$candidate" -c '
import glob, importlib.util
spec = importlib.util.find_spec("torch")
if spec and spec.origin:
    library = spec.origin.rpartition("/")[0] + "/lib/libtorch_"
    print("pytorch" if glob.glob(library + "cuda*") + glob.glob(library + "hip*") else "pytorch-cpu")
' || continue
        python=${python:-$candidate}
        if [[ $last == pytorch* ]]; then
            python=$candidate torch=$last
            return
        fi
    done
}

# Prints the path of the program of nccl-tests that can run under mpirun.
find_mpi_perf() {
    have mpirun || return
    command -v all_reduce_perf_mpi && return
    local program
    program=$(command -v all_reduce_perf) && [[ $(ldd "$program" 2>&1) == *libmpi* ]] && echo "$program"
}

# Reports the best tool for an all-reduce between nodes, as the fact named $1.
report_tool() {
    if [[ $torch != pytorch && $AZ_BATCHAI_GPU_COUNT != 0 ]] && find_mpi_perf >/dev/null; then
        fact "$1" nccl-tests
    else
        fact "$1" "$torch"
    fi
}

PERF_ARGUMENTS=(-b 512M -e 512M -w 3 -n 10 -g "$AZ_BATCHAI_GPU_COUNT")
