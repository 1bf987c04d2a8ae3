# Resets the GPUs whose UUIDs are in $1, separated by commas.
nvidia-smi --gpu-reset -i "$1" >/dev/null 2>&1 && exit

# The driver refuses a reset while DCGM or persistence mode keeps a GPU open. Only what was on is turned on again.
stopped='' persistent=''
for gpu in $(echo "$1" | tr , ' '); do
  [ "$(nvidia-smi --query-gpu=persistence_mode --format=csv,noheader -i "$gpu" 2>&1)" != Enabled ] || persistent="$persistent $gpu"
done
for unit in nvidia-dcgm-exporter nvidia-dcgm nvidia-persistenced; do
  systemctl is-active --quiet "$unit" 2>/dev/null && systemctl stop "$unit" && stopped="$unit $stopped"
done
for gpu in $persistent; do nvidia-smi -i "$gpu" -pm 0 >/dev/null 2>&1; done

# Ends before the agent's deadline, so that the services return.
timeout -k 5 240 nvidia-smi --gpu-reset -i "$1"
status=$?

for unit in $stopped; do systemctl start "$unit"; done
for gpu in $persistent; do nvidia-smi -i "$gpu" -pm 1 >/dev/null 2>&1; done
exit $status
