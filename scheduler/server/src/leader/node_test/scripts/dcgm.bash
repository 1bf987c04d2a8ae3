# Runs DCGM's diagnostic. Its host engine runs outside the job and sees all GPUs, so the GPUs in service are named, one model at a time.
# A refusal of DCGM is no fault of the node.

# dcgm_ids LISTING INDEX=UUID...: DCGM's numbers for these GPUs, from the output of `dcgmi discovery -l`. The default is the node's index.
dcgm_ids() {
    local line gpu id='' ids=''
    local -A by_uuid=()
    while IFS= read -r line; do
        if [[ $line =~ ^\|\ *([0-9]+)\ *\| ]]; then id=${BASH_REMATCH[1]}; fi
        if [[ $line =~ UUID:\ (GPU-[^\ |]+) ]]; then by_uuid[_${BASH_REMATCH[1]}]=$id; fi
    done <<<"$1"
    for gpu in "${@:2}"; do ids+=${ids:+,}${by_uuid[_${gpu#*=}]:-${gpu%%=*}}; done
    echo "$ids"
}

# Prints the failures and messages of the table in $said. DCGM wraps a message after 45 characters, also inside a word.
dcgm_failures() {
    local name value in_message=''
    while IFS='|' read -r _ name value _; do
        if [[ $name =~ ^\ *(Error|Warning) ]]; then
            in_message=yes
            printf ' %s %s' "$name" "${value:1:45}"
        elif [[ $value =~ ^\ *([[:alnum:]]+:\ )?(Pass|Fail|Skip|Warn)(\ +-|\ *$) ]]; then
            in_message=''
            if [[ $value == *Fail* ]]; then printf ' %s %s' "$name" "$value"; fi
        elif [[ -n $in_message && $name =~ ^\ +$ ]]; then
            printf %s "${value:1:45}"
        else
            in_message=''
        fi
    done <<<"$said" | tr -s ' '
}

run_dcgm() {
    local failures status command=(dcgmi diag -r "$TEST_DCGM_LEVEL" -i "$1")
    limited "$TEST_DCGM_SECONDS" "${command[@]}"
    status=$?
    failures=$(dcgm_failures)
    if [[ $said == *"unable to establish a connection"* ]]; then
        report skipped dcgm "" "DCGM's host engine is not running; run systemctl enable --now nvidia-dcgm"
    elif grep -qE '\|[^|]*\<Fail\>' <<<"$said" || ((status == 124 || status == 137)); then
        report failed dcgm "" "${command[*]}:${failures:- $last}"
    elif ((status != 0)); then
        report warning dcgm "" "${command[*]} gave no result: ${said:-$last}"
    elif ! grep -qE '\|[^|]*\<Pass\>' <<<"$said"; then
        report skipped dcgm "" "${command[*]} passed no test${failures:+:$failures}; run it on the node to see why"
    elif grep -qE '\|[^|]*\<Warn\>' <<<"$said"; then
        report warning dcgm "" "${command[*]}:${failures:- a test gave a warning}"
    elif grep -qE '\|[^|]*\<Skip\>' <<<"$said"; then
        report passed dcgm "" "${command[*]}, which skipped some of its tests"
    else
        report passed dcgm "" "${command[*]}"
    fi
}

check_dcgm() {
    local listing gpus=()
    if ! have dcgmi; then
        report skipped dcgm "" "dcgmi is not installed; install NVIDIA's datacenter-gpu-manager"
    elif [[ $TEST_GPU_KIND == mig ]]; then
        report skipped dcgm "" "DCGM cannot examine a node with MIG instances"
    else
        limited 20 dcgmi --version && fact dcgm "${last##*: }"
        limited 20 dcgmi discovery -l
        listing=$said
        while read -ra gpus; do
            run_dcgm "$(dcgm_ids "$listing" "${gpus[@]}")" </dev/null
        done <<<"$TEST_DCGM_GPUS"
    fi
}
